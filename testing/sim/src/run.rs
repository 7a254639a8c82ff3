//! Runs one seed.

use std::cell::RefCell;
use std::sync::Once;
use std::time::Duration;

use crate::faults::Kind;
use crate::invariants::{RequestCounts, Violation};
use crate::mutation::Mutation;
use crate::plan::Plan;
use crate::trace::Verbosity;
use crate::world::World;

/// Virtual time after which a run counts as stuck.
const MAX_VIRTUAL_TIME: Duration = Duration::from_secs(300);

thread_local! {
    static PANICS: RefCell<Vec<String>> = const { RefCell::new(Vec::new()) };
}

/// Parameters of a run.
#[derive(Debug, Clone, Default)]
pub struct Run {
    /// The seed.
    pub seed: u64,
    /// Kinds of faults to inject; all if empty.
    pub only: Vec<Kind>,
    /// Deliberate bug to enable.
    pub mutation: Mutation,
    /// Whether the run prints its events.
    pub verbosity: Verbosity,
}

/// Result of a run.
#[derive(Debug, Clone)]
pub struct Report {
    /// The seed.
    pub seed: u64,
    /// Short description of the plan.
    pub plan: String,
    /// Kinds of faults that were injected.
    pub faults: Vec<Kind>,
    /// The first violation, if any.
    pub violation: Option<Violation>,
    /// The last events.
    pub recent: Vec<String>,
    /// Digest and number of all events.
    pub trace: (u64, u64),
    /// Number of applied entries of each shard.
    pub committed: Vec<usize>,
    /// Number of prefixes that were recovered after missed events.
    pub recovered_prefixes: usize,
    /// What became of the requests of the callers.
    pub requests: RequestCounts,
    /// Duration in virtual milliseconds.
    pub took_ms: u64,
}

impl Run {
    /// Runs the simulation.
    ///
    /// # Panics
    /// Panics if the async runtime cannot be created.
    #[must_use]
    pub fn execute(&self) -> Report {
        record_panics();
        PANICS.with_borrow_mut(Vec::clear);
        // The client and the node draw from the generator of this thread.
        fastrand::seed(self.seed);
        let mut builder = tokio::runtime::Builder::new_current_thread();
        builder.enable_time().start_paused(true);
        // Without this seed, tokio wakes tasks that wait for the same `watch` in random order.
        #[cfg(tokio_unstable)]
        builder.rng_seed(tokio::runtime::RngSeed::from_bytes(
            &self.seed.to_le_bytes(),
        ));
        let runtime = match builder.build() {
            Ok(runtime) => runtime,
            Err(error) => panic!("cannot create the async runtime: {error}"),
        };
        let plan = Plan::from_seed(self.seed, &self.only);
        let report = runtime.block_on(async {
            let world = World::new(plan.clone(), self.mutation, self.verbosity);
            if tokio::time::timeout(MAX_VIRTUAL_TIME, world.run())
                .await
                .is_err()
            {
                world.checker.fail(
                    "run ends",
                    format!("still running after {MAX_VIRTUAL_TIME:?}"),
                );
            }
            // Other violations may be caused by the panic, so the panic is reported.
            let panicked = PANICS
                .with_borrow(|panics| panics.first().cloned())
                .map(|detail| Violation {
                    invariant: "no panic",
                    detail,
                    at_ms: world.trace.now_ms(),
                });
            Report {
                seed: self.seed,
                plan: plan.to_string(),
                faults: plan.faults.iter().map(|fault| fault.kind).collect(),
                violation: panicked.or(world.checker.violation()),
                recent: world.trace.recent(),
                trace: world.trace.digest(),
                committed: world.checker.committed(),
                recovered_prefixes: world.checker.recovered_prefixes(),
                requests: world.requests.counts(),
                took_ms: world.trace.now_ms(),
            }
        });
        runtime.shutdown_background();
        report
    }
}

/// Records panics as violations. Tasks catch panics, and openraft continues without the task.
fn record_panics() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let usual = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            if tokio::runtime::Handle::try_current().is_ok() {
                PANICS.with_borrow_mut(|panics| panics.push(info.to_string()));
            } else {
                usual(info);
            }
        }));
    });
}
