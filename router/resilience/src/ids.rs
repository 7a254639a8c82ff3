//! The ids of engines and of their groups.

/// Identifies an engine in [`Breakers`](crate::Breakers). A key is never used again, and calls with
/// a removed one change no engine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct EngineKey(pub(crate) u64);

/// Identifies a group: the engines of one model.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct GroupId(pub u32);
