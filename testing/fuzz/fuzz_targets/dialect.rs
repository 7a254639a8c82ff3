//! Reads any bytes as a request body of another indexer's API, in JSON or MessagePack. The result
//! must not be larger than the input and must survive a round trip; errors must be reported as
//! client errors. Run with `cargo +nightly fuzz run dialect`.
#![no_main]

use kvindex_server::fuzz;
use libfuzzer_sys::fuzz_target;

fuzz_target!(|input: &[u8]| {
    let _ = fuzz::dialect_body(input);
});
