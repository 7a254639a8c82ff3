//! State machine for the tests: an index, and for each shard a counter of host commands.

use bytes::Bytes;
use kvindex_core::internal::StreamRange;
use kvindex_core::internal::replication::{
    Entry, LogPosition, MachineError, Piece, ShardCommand, StateMachine,
};
use kvindex_core::replication::ShardId;
use kvindex_core::{Command, KvIndex, StreamId};
use parking_lot::Mutex;
use std::collections::BTreeMap;

#[derive(Debug, Default)]
pub(crate) struct Counting {
    pub(crate) index: Mutex<KvIndex>,
    pub(crate) words: Mutex<BTreeMap<ShardId, Vec<String>>>,
    applied: Mutex<BTreeMap<ShardId, u64>>,
}

impl StateMachine for Counting {
    fn apply(&self, shard: ShardId, at: LogPosition, entry: Entry) -> Result<Bytes, MachineError> {
        let before = self.applied.lock().insert(shard, at.index);
        assert!(
            before.is_none_or(|before| before < at.index),
            "{shard}: {before:?} before {}",
            at.index
        );
        let mut answer = String::new();
        for command in entry.commands {
            match command {
                ShardCommand::Index(command) => {
                    _ = self.index.lock().apply(&command);
                }
                ShardCommand::Host(word) => {
                    let mut words = self.words.lock();
                    let words = words.entry(shard).or_default();
                    words.push(String::from_utf8(word.to_vec()).unwrap());
                    answer = words.len().to_string();
                }
            }
        }
        Ok(answer.into())
    }

    fn export(&self, shard: ShardId, _: Option<&StreamId>, _: usize) -> Piece {
        Piece {
            last: None,
            bytes: rmp_serde::to_vec(&self.words(shard.0)).unwrap().into(),
        }
    }

    fn import(&self, shard: ShardId, _: &StreamRange, piece: &Bytes) -> Result<(), MachineError> {
        self.words
            .lock()
            .insert(shard, rmp_serde::from_slice(piece).unwrap());
        Ok(())
    }

    fn replay(
        &self,
        _: ShardId,
        _: LogPosition,
        _: Entry,
        _: &StreamId,
    ) -> Result<(), MachineError> {
        Err("a snapshot of one piece has no entries".into())
    }

    fn imported(&self, shard: ShardId, at: LogPosition) {
        self.applied.lock().insert(shard, at.index);
    }
}

impl Counting {
    pub(crate) fn words(&self, shard: u16) -> Vec<String> {
        self.words
            .lock()
            .get(&ShardId(shard))
            .cloned()
            .unwrap_or_default()
    }
}

pub(crate) fn word(text: &str) -> Vec<ShardCommand> {
    vec![ShardCommand::Host(Bytes::copy_from_slice(text.as_bytes()))]
}

pub(crate) fn unregister(worker: &str) -> Vec<ShardCommand> {
    let worker = kvindex_core::WorkerId::new(worker).unwrap();
    vec![ShardCommand::Index(Command::Unregister { worker })]
}
