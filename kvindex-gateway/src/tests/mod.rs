//! What one client can do to picker and router, and to their other clients. Each test runs against both.
#![allow(clippy::unwrap_used)]

mod endings;
mod ext_proc;
mod floods;
mod index_loss;
mod privacy;
mod rig;
