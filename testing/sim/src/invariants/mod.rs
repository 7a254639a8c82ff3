//! Invariants, one file each. The checker receives everything that engines publish, nodes apply and
//! clients see, and keeps the first violation.

mod acknowledged;
mod below_cap;
mod cleared;
mod equal_digests;
mod events;
mod exact;
mod generations;
mod held;
mod ids;
mod index_oracle;
mod ledger;
mod linearizable;
mod one_log;
mod order;
mod phantom;
mod registers;
mod requests;
mod watermark;

use kvindex_core::StreamId;
use kvindex_core::internal::replication::LogPosition;
use kvindex_core::replication::{NodeId, ShardId};
use parking_lot::Mutex;
use std::fmt::Debug;
use std::sync::Arc;

use crate::cache::Truth;
use crate::engine::Publication;
use crate::plan::Plan;
use crate::recorder::ShardProgress;
use crate::trace::Trace;
pub(crate) use events::{
    Acknowledged, Answered, Applied, ClientQuery, RegisterEvent, ShardReplica, StreamPosition,
    acknowledgements,
};
use events::{DiskId, ProcessId, describe};
pub(crate) use held::stream_blocks;
use ledger::Ledger;
pub use requests::RequestCounts;
pub(crate) use requests::{
    EMPTY_LEDGER, NO_STARVATION, ONE_DECISION, RequestChecker, StableScheduler,
};

/// A violated invariant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    /// Name of the invariant.
    pub invariant: &'static str,
    /// Details of the violation.
    pub detail: String,
    /// Time of the violation in virtual milliseconds.
    pub at_ms: u64,
}

pub(crate) type CheckResult = Result<(), String>;

/// An invariant. Override the hooks that it needs.
pub(crate) trait Invariant: Debug + Send {
    /// Returns the name used in reports and in `testing/sim/README.md`.
    fn name(&self) -> &'static str;

    fn applied(&mut self, _: &Applied<'_>, _: &Ledger) -> CheckResult {
        Ok(())
    }

    /// A process started with empty state.
    fn process_started(&mut self, _: ProcessId) {}

    /// A node installed a snapshot that ends at this entry.
    fn installed(&mut self, _: &ShardReplica<'_>, _: LogPosition, _: &Ledger) -> CheckResult {
        Ok(())
    }

    /// A node takes a snapshot.
    fn exported(&mut self, _: &ShardReplica<'_>, _: &Ledger) -> CheckResult {
        Ok(())
    }

    /// A node stored its id in this incarnation of its disk.
    fn id_stored(&mut self, _: DiskId, _: NodeId) -> CheckResult {
        Ok(())
    }

    fn acknowledged(&mut self, _: &Acknowledged, _: &Ledger) -> CheckResult {
        Ok(())
    }

    fn query_sent(&mut self, _: &ClientQuery) {}

    fn answered(&mut self, _: &Answered<'_>, _: &Ledger) -> CheckResult {
        Ok(())
    }

    fn register(&mut self, _: RegisterEvent) {}

    /// Checks a shard on one node at the end of the run, when the cluster is idle.
    fn settled(&mut self, _: &ShardReplica<'_>, _: &Ledger) -> CheckResult {
        Ok(())
    }

    /// The run has ended.
    fn finish(&mut self, _: &Ledger) -> CheckResult {
        Ok(())
    }
}

#[derive(Debug)]
struct CheckerState {
    ledger: Ledger,
    invariants: Vec<Box<dyn Invariant>>,
    violation: Option<Violation>,
}

/// Checks all invariants.
#[derive(Debug)]
pub(crate) struct Checker {
    trace: Arc<Trace>,
    state: Mutex<CheckerState>,
}

impl Checker {
    /// Creates the checker of a run.
    #[must_use]
    pub(crate) fn new(plan: &Plan, trace: Arc<Trace>) -> Arc<Self> {
        let shards = plan.shards;
        let engines = &plan.engines;
        let invariants: Vec<Box<dyn Invariant>> = vec![
            Box::new(ids::UniqueIds::default()),
            Box::new(one_log::OneLog),
            Box::new(equal_digests::EqualDigests::new(shards)),
            Box::new(acknowledged::NothingAcknowledgedLost::default()),
            Box::new(phantom::NoPhantom),
            Box::new(order::WorkerOrder),
            Box::new(cleared::ClearedIsEmpty),
            Box::new(generations::GenerationFence),
            Box::new(watermark::Watermark::default()),
            Box::new(exact::EqualToEngine),
            Box::new(below_cap::BelowCap::new(plan.caps)),
            Box::new(linearizable::Linearizable::default()),
            Box::new(registers::Registers::default()),
            Box::new(index_oracle::IndexOracle::new(shards)),
        ];
        let state = CheckerState {
            ledger: Ledger::new(shards, engines),
            invariants,
            violation: None,
        };
        Arc::new(Self {
            trace,
            state: Mutex::new(state),
        })
    }

    /// Returns the first violation.
    pub(crate) fn violation(&self) -> Option<Violation> {
        self.state.lock().violation.clone()
    }

    /// Records a violation of a rule that has no file here, for example that a cluster must
    /// recover.
    pub(crate) fn fail(&self, invariant: &'static str, detail: impl Into<String>) {
        self.record_violation(&mut self.state.lock(), invariant, detail.into());
    }

    fn record_violation(&self, state: &mut CheckerState, invariant: &'static str, detail: String) {
        if state.violation.is_none() {
            self.trace
                .log("VIOLATION", 0, format!("{invariant}: {detail}"));
            state.violation = Some(Violation {
                invariant,
                detail,
                at_ms: self.trace.now_ms(),
            });
        }
    }

    fn each(&self, check: impl Fn(&mut dyn Invariant, &Ledger) -> CheckResult) {
        let state = &mut *self.state.lock();
        if state.violation.is_some() {
            return;
        }
        let mut broken = None;
        for invariant in &mut state.invariants {
            if let Err(detail) = check(&mut **invariant, &state.ledger) {
                broken.get_or_insert((invariant.name(), detail));
            }
        }
        if let Some((name, detail)) = broken {
            self.record_violation(state, name, detail);
        }
    }

    /// An engine publishes a batch. `truth` is its cache content afterwards.
    pub(crate) fn published(&self, stream: &StreamId, publication: &Publication, truth: Truth) {
        let text = format!(
            "{stream} run {} batch {} {:x}",
            publication.run, publication.seq, publication.digest
        );
        self.trace.log("publishes", 0, text);
        self.state.lock().ledger.publish(stream, publication, truth);
    }

    /// A process started with empty state.
    pub(crate) fn process_started(&self, node: u64, run: u64) {
        self.trace.log_numbers("began", node, [run, 0, 0]);
        self.state
            .lock()
            .invariants
            .iter_mut()
            .for_each(|invariant| invariant.process_started(ProcessId { node, run }));
    }

    /// A node stored its id in this incarnation of its disk.
    pub(crate) fn id_stored(&self, node: u64, incarnation: u64, id: NodeId) {
        self.trace
            .log_numbers("keeps", node, [id.0, incarnation, 0]);
        self.each(|invariant, _| invariant.id_stored(DiskId { node, incarnation }, id));
    }

    /// See [`Applied`].
    pub(crate) fn applied(&self, applied: &Applied<'_>) {
        let replica = applied.replica;
        self.trace.log_numbers(
            "applies",
            replica.node,
            [
                u64::from(replica.shard.0),
                applied.at.index,
                replica.progress.chain,
            ],
        );
        let new = self
            .state
            .lock()
            .ledger
            .entry(replica.shard, applied.at.index)
            .is_none();
        if new && self.trace.is_verbose() {
            applied
                .commands
                .iter()
                .for_each(|command| println!("{:>19}{}", "", describe(command)));
        }
        let recorded = self.state.lock().ledger.record(applied);
        if let Err(reason) = recorded {
            self.fail("readable entries", reason);
        }
        self.each(|invariant, ledger| invariant.applied(applied, ledger));
    }

    /// Returns the state of a node after installing a snapshot that ends at this entry.
    pub(crate) fn progress(&self, shard: ShardId, at: LogPosition) -> ShardProgress {
        self.state.lock().ledger.progress(shard, at)
    }

    /// A node installed a snapshot that ends at this entry.
    pub(crate) fn installed(&self, replica: &ShardReplica<'_>, at: LogPosition) {
        self.trace.log_numbers(
            "installs",
            replica.node,
            [u64::from(replica.shard.0), at.index, replica.progress.chain],
        );
        self.each(|invariant, ledger| invariant.installed(replica, at, ledger));
    }

    /// A node takes a snapshot.
    pub(crate) fn exported(&self, replica: &ShardReplica<'_>) {
        let at = replica.progress.at.map_or(u64::MAX, |at| at.index);
        self.trace.log_numbers(
            "exports",
            replica.node,
            [u64::from(replica.shard.0), at, replica.progress.chain],
        );
        self.each(|invariant, ledger| invariant.exported(replica, ledger));
    }

    /// See [`Acknowledged`].
    pub(crate) fn acknowledged(&self, acknowledged: &Acknowledged) {
        self.trace.log_numbers(
            "acked",
            acknowledged.node,
            [u64::from(acknowledged.shard.0), 0, acknowledged.entry],
        );
        self.each(|invariant, ledger| invariant.acknowledged(acknowledged, ledger));
    }

    /// See [`ClientQuery`].
    pub(crate) fn query_sent(&self, query: &ClientQuery) {
        self.state
            .lock()
            .invariants
            .iter_mut()
            .for_each(|invariant| invariant.query_sent(query));
    }

    /// See [`Answered`].
    pub(crate) fn answered(&self, answered: &Answered<'_>) {
        let served: usize = answered
            .answer
            .matches
            .values()
            .map(|served| served.blocks)
            .sum();
        let words = [
            answered.query.number,
            answered.query.level as u64,
            served as u64,
        ];
        self.trace.log_numbers("answers", answered.node, words);
        self.each(|invariant, ledger| invariant.answered(answered, ledger));
    }

    /// See [`RegisterEvent`].
    pub(crate) fn register(&self, event: RegisterEvent) {
        self.state
            .lock()
            .invariants
            .iter_mut()
            .for_each(|invariant| invariant.register(event));
    }

    /// Checks a shard on one node at the end of the run, when the cluster is idle.
    pub(crate) fn settled(&self, replica: &ShardReplica<'_>) {
        self.each(|invariant, ledger| invariant.settled(replica, ledger));
    }

    /// The run has ended.
    pub(crate) fn finish(&self) {
        self.each(|invariant, ledger| invariant.finish(ledger));
    }

    /// Returns true if the stream mixes two runs of its engine that cannot be distinguished.
    pub(crate) fn is_mixed(&self, stream: &StreamId) -> bool {
        self.state.lock().ledger.is_mixed(stream)
    }

    /// Returns true if every batch of the stream's current generation is in the log.
    pub(crate) fn is_complete(&self, stream: &StreamId) -> bool {
        self.state
            .lock()
            .ledger
            .stream_states
            .get(stream)
            .is_none_or(|state| state.complete)
    }

    /// Returns the number of recovered prefixes in all logs.
    pub(crate) fn recovered_prefixes(&self) -> usize {
        self.state.lock().ledger.recovered_prefixes
    }

    /// Returns the number of committed entries of each shard.
    pub(crate) fn committed(&self) -> Vec<usize> {
        self.state
            .lock()
            .ledger
            .logs
            .values()
            .map(std::collections::BTreeMap::len)
            .collect()
    }
}
