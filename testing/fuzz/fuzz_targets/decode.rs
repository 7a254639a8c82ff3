//! Decodes and hashes any bytes as an event batch. Must not panic; the result must not be larger
//! than the input.
#![no_main]

use kvindex_server::fuzz;
use libfuzzer_sys::fuzz_target;

fuzz_target!(|input: &[u8]| {
    let _ = fuzz::event_batch(input);
});
