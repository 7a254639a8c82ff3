//! Decodes any bytes as a log entry. Must not panic; a decoded entry must survive a round trip and
//! be in proportion to the input.
#![no_main]

use kvindex_server::fuzz;
use libfuzzer_sys::fuzz_target;

fuzz_target!(|input: &[u8]| {
    let _ = fuzz::log_entry(input);
});
