//! Following the engines' event streams over real ZeroMQ sockets.

mod answers;
mod bad_input;
mod embedded_trust;
mod endpoints;
mod faults;
mod killed;
mod late_join;
mod load;
mod memory;
mod named;
pub(crate) mod node;
mod ranks;
mod reconnect;
mod recordings;
mod replays;
pub(crate) mod rig;
mod standby;
mod without_replay;
