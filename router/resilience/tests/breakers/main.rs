//! Tests the rules for retries and ejection through the public API.

mod errors;
mod properties;
mod retries;
mod rig;
mod silence;
