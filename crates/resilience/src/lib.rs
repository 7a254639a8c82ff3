//! Decides what a gateway does under overload.
//!
//! The crate is pure: it has no clock, no I/O and no locks. [`Admission`] decides which requests are accepted, and
//! `docs/decisions/0056-refuse-on-arrival.md` gives the reasons.

#![forbid(unsafe_code)]

mod admission;

pub use admission::{Admission, Charge, Overloaded};
