//! The error of a request that has no usable engine.

use std::fmt;

/// None of a request's candidates can generate a response: all are excluded, unavailable, removed,
/// or prefill engines.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NoEngine;

impl fmt::Display for NoEngine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("none of the engines for this request can decode: offer an aggregate or decode engine that is available")
    }
}

impl std::error::Error for NoEngine {}
