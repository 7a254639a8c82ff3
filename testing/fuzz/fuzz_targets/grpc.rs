//! Decodes any bytes as the gRPC message of each call, down to the query, worker or events. Must
//! not panic.
#![no_main]

use kvindex_server::fuzz;
use libfuzzer_sys::fuzz_target;

fuzz_target!(|input: &[u8]| {
    let _ = fuzz::grpc_message(input);
});
