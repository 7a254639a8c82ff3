//! How the engines' events get into the shards' logs.
//!
//! Start with [`assignment`], which decides whether this node leads or follows each stream, and
//! sets its [`subscriptions`] accordingly. On a leader, the [`proposer`] turns batches into log
//! entries. [`stalls`] detects entries that are not being applied.

pub(super) mod assignment;
pub(super) mod headroom;
pub(super) mod proposer;
pub(super) mod stalls;
pub(super) mod subscriptions;
