//! Turns a `Schedule` call into the scheduler's request and offer (the candidate engines with their
//! cache matches), on the node that schedules the model.

use kvindex_proto::v1;
use kvindex_scheduler::{
    Candidates, EngineSet, FlowId, Hint, HostPrefixes, Offer, Policy, Precedence, Prefix, Request,
};
use std::sync::Arc;
use xxhash_rust::xxh3::xxh3_64;

use super::ModelFleet;
use super::candidates::{ListId, ResolvedSet};
use super::engines::SchedulerEngines;
use super::matches::{PromptMatches, host_prefixes};
use crate::access::Claimant;
use crate::schedule::messages::{PromptBlocks, RequestTerms, SubmittedPrompt, SubmittedRequest};
use crate::schedule::requests::response::ResponseDraft;

/// The engines that a call allows.
#[derive(Debug)]
pub(crate) struct ChosenSet {
    pub(crate) set: Arc<ResolvedSet>,
    pub(crate) excluded: EngineSet,
    /// The id under which the candidate list is cached, to return to the caller.
    pub(crate) kept_as: Option<ListId>,
}

/// A request that is ready for [`Scheduler::submit`](kvindex_scheduler::Scheduler::submit).
#[derive(Debug)]
pub(crate) struct PreparedRequest {
    pub(crate) request: Request,
    pub(crate) offer: Offer,
    pub(crate) blocks: PromptBlocks,
    pub(crate) draft: ResponseDraft,
    pub(crate) claimant: Claimant,
}

/// The result of looking up a prompt in the index.
#[derive(Debug, Default)]
struct PromptAnswer {
    /// The prompt's matches; `None` if the caller sent no tokens.
    matches: Option<PromptMatches>,
    blind: Option<v1::BlindReason>,
    known_tokens: u32,
    blocks: PromptBlocks,
}

pub(crate) fn prepare(
    engines: &SchedulerEngines,
    fleet: &ModelFleet,
    mut chosen: ChosenSet,
    submission: SubmittedRequest,
) -> PreparedRequest {
    let terms = submission.terms;
    let candidates = Arc::clone(&chosen.set.candidates);
    avoid(&candidates, &mut chosen.excluded, &fleet.withdrawn);
    if let Some(adapter) = &terms.adapter
        && !terms.is_adapter_on_demand
    {
        avoid(
            &candidates,
            &mut chosen.excluded,
            &fleet.lacking_adapter(adapter),
        );
    }

    let freshness = engines.node.index_freshness();
    let pullable = match &submission.prompt {
        Some(prompt) => look_up_sources(engines, fleet, &terms, prompt),
        None => HostPrefixes::default(),
    };
    // Some engines' events do not name LoRA adapters, so the index may never learn of an adapter's
    // blocks. If the index has no block that this prompt could match, treat every candidate's cache
    // as unknown.
    let is_indexed = submission
        .prompt
        .as_ref()
        .is_none_or(|prompt| prompt.is_indexed);
    let unseen_caches = if is_indexed {
        candidates.engines().difference(&fleet.seen)
    } else {
        candidates.engines().clone()
    };
    let answer = match submission.prompt {
        Some(prompt) => {
            let adapter = terms.adapter.as_deref();
            look_up(engines, fleet, &chosen, prompt, adapter, &pullable)
        }
        None => PromptAnswer::default(),
    };
    let request = request(engines, fleet, &terms, &answer);
    let matches = answer.matches.as_ref().map(PromptMatches::for_scheduler);
    let response = v1::ScheduleResponse {
        blind: answer.blind.unwrap_or_default().into(),
        reservation: Some(submission.reservation),
        freshness: Some(freshness),
        candidates_id: chosen.kept_as.map(|id| id.to_string()).unwrap_or_default(),
        ..v1::ScheduleResponse::default()
    };
    PreparedRequest {
        claimant: submission.claimant,
        request,
        offer: Offer {
            excluded: chosen.excluded,
            unseen_caches,
            host_prefixes: pullable,
            matches: matches.unwrap_or_default(),
            ..Offer::new(candidates)
        },
        blocks: answer.blocks,
        draft: ResponseDraft {
            response,
            matches: answer.matches,
            fleet: Arc::clone(&engines.current),
            others: Arc::clone(&chosen.set.others),
        },
    }
}

/// Excludes the `unwanted` engines, unless no engine that can generate a response would be left.
fn avoid(candidates: &Candidates, excluded: &mut EngineSet, unwanted: &EngineSet) {
    if !candidates.engines().intersects(unwanted) {
        return;
    }
    let with_unwanted = excluded.union(unwanted);
    let left = candidates.engines().difference(&with_unwanted);
    if !left.difference(candidates.prefill_engines()).is_empty() {
        *excluded = with_unwanted;
    }
}

/// Returns the prefix of the prompt that each pull source (an engine from which others may fetch
/// blocks) holds on its host tier. Queries the index only if the request may pull.
fn look_up_sources(
    engines: &SchedulerEngines,
    fleet: &ModelFleet,
    terms: &RequestTerms,
    prompt: &SubmittedPrompt,
) -> HostPrefixes {
    // Requests with an adapter never pull, because same-named adapters on two engines cannot be
    // verified to be equal.
    if !terms.accepts_pulls || terms.adapter.is_some() || fleet.peers.sources.is_empty() {
        return HostPrefixes::default();
    }
    let SchedulerEngines { node, key, .. } = engines;
    let lengths = node
        .index()
        .internal()
        .host_lengths(&key.tenant, &key.model, &prompt.keys);
    host_prefixes(fleet, &lengths.unwrap_or_default())
}

fn look_up(
    engines: &SchedulerEngines,
    fleet: &ModelFleet,
    chosen: &ChosenSet,
    prompt: SubmittedPrompt,
    adapter: Option<&str>,
    pullable: &HostPrefixes,
) -> PromptAnswer {
    let SchedulerEngines { node, key, .. } = engines;
    // The node that hashed the prompt already validated it.
    let lengths = node
        .index()
        .internal()
        .lengths(&key.tenant, &key.model, adapter, &prompt.keys);
    let matches = PromptMatches::new(
        fleet,
        &chosen.set,
        &lengths.unwrap_or_default(),
        prompt.pool,
    );
    let tokens = prompt.keys.prompt_tokens();
    let longest = matches.longest().into();
    node.metrics()
        .record_answer(tokens as u64, longest, fleet.trust_counts);

    // A match proves that an engine has sent KV events, even if the fleet snapshot was taken before
    // the engine's first event.
    let has_events =
        |engines: &EngineSet| engines.intersects(&fleet.indexed) || matches.has_any(engines);
    let allowed = chosen.set.candidates.engines().difference(&chosen.excluded);
    let blind = if !pullable.is_empty() {
        // A prefix can be pulled, so the request is not routed blind (without cache information).
        // For example, in a rolling update the new engines have sent no events yet, but can pull
        // from the old engines.
        None
    } else if !prompt.is_indexed || !has_events(&allowed) {
        Some(v1::BlindReason::NotIndexed)
    } else if !has_events(&allowed.difference(&fleet.suspect)) {
        Some(v1::BlindReason::Suspect)
    } else {
        None
    };

    let (block_size, hashes) = prompt.keys.into_hashes();
    let blocks = PromptBlocks {
        lora: adapter.map(str::to_owned),
        hashes: hashes.into_iter().map(|hash| hash.0).collect(),
        block_size,
    };
    PromptAnswer {
        matches: Some(matches),
        known_tokens: if blind.is_some() { 0 } else { tokens as u32 },
        blind,
        blocks,
    }
}

fn request(
    engines: &SchedulerEngines,
    fleet: &ModelFleet,
    terms: &RequestTerms,
    answer: &PromptAnswer,
) -> Request {
    let adapter = terms.adapter.as_ref().map(|name| xxh3_64(name.as_bytes()));
    let blocks = &answer.blocks;
    let prefix = Prefix::new(&blocks.hashes, blocks.block_size, adapter.unwrap_or(0));
    let hint = terms.previous.as_ref().and_then(|previous| {
        let engine = engines.engine_named(&previous.engine)?;
        Some(if previous.is_latest {
            Hint::SentOnly(engine, previous.tokens)
        } else {
            Hint::Sent(engine, previous.tokens)
        })
    });
    let claimed_tokens = fleet.length_limit.bound(terms.tokens, terms.sequences);
    Request {
        known_tokens: answer.known_tokens,
        prefix: prefix.with_scope(terms.scope),
        sequences: terms.sequences,
        max_output_tokens: terms.max_output_tokens,
        conversation: terms.conversation,
        adapter,
        hint,
        precedence: precedence(terms),
        queue_timeout: terms.queue_timeout,
        age: terms.age,
        at_deadline: terms.at_deadline,
        needs_admission: terms.needs_admission,
        is_streamed: terms.is_streamed,
        always_split: terms.always_split || fleet.roster.always_splits,
        fallbacks: terms.fallbacks,
        policy: policy(terms.policy),
        ..Request::unmatched(claimed_tokens.max(answer.known_tokens))
    }
}

fn precedence(terms: &RequestTerms) -> Precedence {
    Precedence {
        priority: terms.priority,
        flow: FlowId(terms.flow),
        request_priority: terms.request_priority,
        crosses_flows: terms.request_priority_crosses_flows,
        is_sheddable: terms.is_sheddable,
        is_outranked: terms.is_outranked,
    }
}

fn policy(policy: v1::SchedulePolicy) -> Policy {
    match policy {
        v1::SchedulePolicy::Unspecified | v1::SchedulePolicy::Cost => Policy::Cost,
        v1::SchedulePolicy::Random => Policy::Random,
        v1::SchedulePolicy::RoundRobin => Policy::RoundRobin,
        v1::SchedulePolicy::LengthBuckets => Policy::LengthBuckets,
    }
}
