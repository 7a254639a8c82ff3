//! Restores any bytes as an index snapshot with a valid checksum. Must not panic; the restored
//! index must be consistent.
#![no_main]

use kvindex_server::fuzz;
use libfuzzer_sys::fuzz_target;

fuzz_target!(|input: &[u8]| {
    let _ = fuzz::snapshot(input);
});
