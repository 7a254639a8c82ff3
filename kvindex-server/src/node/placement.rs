//! Finds the streams that match almost nothing, although their events arrive. The index has refused
//! their blocks, or these are mostly *unplaced*: their position in a prompt is unknown.

use kvindex_core::limits::{MAX_BLOCK_SIZE, MAX_NAMESPACES_PER_WORKER, MAX_OWNERS_PER_STREAM};
use kvindex_core::state::StreamStamp;
use kvindex_core::{Coverage, EngineKind, StreamId, Tier, WorkerSpec};

use super::{EngineProblem, Node};

const MISSED_EVENTS: &str = "the index has missed earlier events, so most blocks on the device have an unknown \
    prefix and match nothing";
const QUERY_ONCE: &str = "such prefixes are recovered from queries by token ids, and none has come. Run \
    `kvindex match --request FILE` once with a request of each application";
const RECOVERY: &str = "such prefixes are recovered from queries by token ids, which can take some \
    minutes with long prompts. If no router queries an application's prompts, run `kvindex match --request FILE` \
    with one of its requests";
const STATE_SEED_OF_POD: &str = "the engine's hash seed is probably random, or hidden from discovery, \
    as in a Secret or the image. Give all such pods the label kvindex.io/hash-seed with their \
    PYTHONHASHSEED, or restart the engine while kvindex follows it";
const STATE_SEED: &str = "the engine's hash seed (PYTHONHASHSEED) is probably random or unknown. \
    Register it with `kvindex register --replace --hash-algorithm NAME --hash-seed SEED`, or restart \
    the engine while kvindex follows it";
const RESTART: &str = "restart the engine while kvindex follows it";
const REPORT_LAYOUT: &str = "Report it in an issue of kvindex, with the model, the engine's version and flags, \
    and a minute of its events from `kvindex record`, which contain prompts. Until then, routers treat this engine \
    like one without events";
const CHECK_MEMORY_CAP: &str =
    "if the index is at its memory cap, raise limits.max_index and restart the engine";
const CHECK_TIER_EVENTS: &str = "the connector's events probably lack token ids or parents, as in LMCache's in-process \
    mode; use its multi-process mode. Matches on the device are not affected";
const RESTART_FOR_TIER: &str = "the index has missed earlier events, and recovers only prefixes on the device. Restart \
    the engine while kvindex follows it. If the warning stays, the connector's events lack token ids or parents";

fn refusal_problem() -> EngineProblem {
    let remedy = format!(
        "the model's KV-cache layout may be unsupported: a block may have {MAX_BLOCK_SIZE} tokens, and an engine \
         {MAX_OWNERS_PER_STREAM} pairs of tier and KV-cache group and {MAX_NAMESPACES_PER_WORKER} adapters. {REPORT_LAYOUT}"
    );
    EngineProblem::error(
        "the index has refused blocks that exceed its limits, so they match nothing",
        remedy,
    )
}

/// Returns the remedy for unplaced blocks on the device of a stream that has missed no event.
fn layout_remedy(stamp: &StreamStamp) -> String {
    let layout = format!(
        "the model's KV-cache layout may be unsupported, or the events lack token ids or parents. {REPORT_LAYOUT}"
    );
    // Only a stream that has lost blocks can have lost their parents to the cap.
    if stamp.coverage == Coverage::Complete {
        layout
    } else {
        format!("{CHECK_MEMORY_CAP}. Otherwise {layout}")
    }
}

fn recovery_remedy(worker: &WorkerSpec) -> String {
    let next_step = match (worker.engine, &worker.pod) {
        (EngineKind::Vllm, Some(_)) => STATE_SEED_OF_POD,
        (EngineKind::Vllm, None) => STATE_SEED,
        _ => RESTART,
    };
    format!("{RECOVERY}. If this lasts, {next_step}")
}

impl Node {
    /// Returns a problem if the index has refused blocks of a stream, or else one for each tier on
    /// which most blocks have no known position. After missed events, that of the device is an alarm
    /// only once the model is queried. O(the stream's tiers and groups).
    pub(super) fn placement_problems(
        &self,
        worker: &WorkerSpec,
        stream: &StreamId,
    ) -> Vec<EngineProblem> {
        let stamp = self.stream_stamp(stream).unwrap_or_default();
        if stamp.has_refused_blocks {
            return vec![refusal_problem()];
        }
        let index = self.state.index();
        if index.internal().is_recovered_by_engine_hashes(stream) {
            // The stream's router queries by engine hashes, which need no positions.
            return Vec::new();
        }
        let problem = |tier: Tier| {
            let message = format!(
                "most blocks on the tier {tier} have no known position in a prompt, and match no query by tokens"
            );
            let sampled = index.internal().sampled_stream(stream);
            let has_missed_events = sampled.is_some_and(|sampled| sampled.has_missed_events);
            if tier != Tier::Device {
                let remedy = if has_missed_events {
                    RESTART_FOR_TIER
                } else {
                    CHECK_TIER_EVENTS
                };
                EngineProblem::warning(message, remedy)
            } else if !has_missed_events {
                EngineProblem::error(message, layout_remedy(&stamp))
            } else if self
                .prefix_recovery
                .has_samples(&worker.tenant, &worker.model)
            {
                EngineProblem::error(MISSED_EVENTS, recovery_remedy(worker))
            } else if self.is_queried(&worker.tenant, &worker.model) {
                EngineProblem::error(MISSED_EVENTS, QUERY_ONCE)
            } else {
                // No router gets a wrong match from a node that only watches.
                EngineProblem::warning(MISSED_EVENTS, QUERY_ONCE)
            }
        };
        let tiers = index.internal().mostly_unplaced_tiers(stream);
        tiers.into_iter().map(problem).collect()
    }

    /// Returns the streams of a model whose blocks were refused, or mostly have no position on the
    /// device, each with its problem.
    pub(crate) fn unplaced_streams(
        &self,
        tenant: &str,
        model: &str,
    ) -> Vec<(StreamId, EngineProblem)> {
        let mut found = Vec::new();
        for known in self.workers_of_model(tenant, model) {
            let worker = &known.definition.spec;
            let indexed = self.state.index().worker_streams(&worker.id);
            for (dp_rank, _, _) in indexed.into_iter().flat_map(|indexed| indexed.streams) {
                let stream = StreamId::new(worker.id.clone(), dp_rank);
                let problems = self.placement_problems(worker, &stream);
                let is_on_device =
                    |problem: &EngineProblem| problem.alarm || problem.message == MISSED_EVENTS;
                let on_device = problems.into_iter().find(is_on_device);
                found.extend(on_device.map(|problem| (stream, problem)));
            }
        }
        found
    }
}
