//! Parses any text as a configuration or access file. Must not panic; an accepted file must print
//! as text that is accepted again.
#![no_main]

use kvindex_server::fuzz;
use libfuzzer_sys::fuzz_target;

fuzz_target!(|input: &[u8]| {
    let _ = fuzz::configuration(input);
});
