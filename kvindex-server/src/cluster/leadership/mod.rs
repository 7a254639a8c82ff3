//! Which node leads each shard.
//!
//! Start with [`choice`], the rules by which a leader picks a better one. [`handover`] surveys the
//! voters and transfers the shard, also before a planned stop. [`missed_streams`] tracks the
//! streams whose batches do not reach the leader.

mod choice;
pub(super) mod handover;
mod missed_streams;
