//! Replays request traces on simulated engines, with kvindex's scheduler and with the formulas of other routers.
//! `bench/results/routing.md` has the model and the results.

pub mod figures;
mod index;
mod peers;
pub mod replay;
mod router;
mod scheduled;
pub mod setup;
pub mod trace;
mod traffic;
