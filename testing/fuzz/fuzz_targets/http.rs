//! Parses any bytes as the HTTP body of each call, down to the query, worker or events. Must not
//! panic. Run with `cargo +nightly fuzz run http`.
#![no_main]

use kvindex_server::fuzz;
use libfuzzer_sys::fuzz_target;

fuzz_target!(|input: &[u8]| {
    let _ = fuzz::http_body(input);
});
