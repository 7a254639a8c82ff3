//! What a node learns from its engines over HTTP, and the workers of its configuration file.

mod budgets;
mod connections;
mod describing;
mod limits;
mod pairs;
mod pulls;
mod reported_cache;
mod sglang;
mod states;
mod static_workers;
mod transfers;
