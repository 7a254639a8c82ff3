//! The APIs of other indexers, as their makers' clients use them.

mod dynamo;
mod infernex;
mod kv_conductor;
mod mooncake;
pub(crate) mod rig;
mod sglang;
mod workers;
