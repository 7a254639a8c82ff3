//! Converts answers to protocol messages.
//!
//! The gRPC encoder of `WorkerMatch` is written by hand. A new field of that message that depends
//! on the query therefore needs a line here.

use kvindex_core::DpRank;
use kvindex_core::engine::GroupKind;
use kvindex_core::hash::ItemForm;
use kvindex_core::internal::Namespace;
use kvindex_core::query::{NoMatch, Reason, TierMatch};
use kvindex_core::{EngineKind, WorkerMatch, WorkerSpec};
use kvindex_ingest::internal::HashCheck;
use kvindex_proto::internal::Encoded;
use kvindex_proto::v1;
use prost::Message;

use super::descriptions::DescriptionCache;
use super::fields::FieldWriter;
use super::reason_text::{history_text, reason_text};
use super::transfer::{stated_transfer, worker_transfer};
use crate::config::PoolConfig;
use crate::node::{
    EngineProblem, EngineReport, ExplainResult, ExplainedWorker, FeedEvent, FeedKind, FindResult,
    GroupBest, ListedWorker, Trust, TrustedMatch, WorkerOrigin, api_doubt, api_doubts,
    api_trust_state, lag_ms,
};
use crate::pool::{PoolAnswer, PoolState};
use kvindex_engines::workers::WorkerDefinition;
use kvindex_hits::{HotPrefix, HotTenant};

/// The answer to a `Match` call, with this node's replication lag (`freshness`) and the time taken
/// to decode the request.
#[derive(Debug)]
pub(crate) struct MatchAnswer {
    pub(crate) found: FindResult,
    pub(crate) pool: Option<Box<PoolAnswer>>,
    pub(crate) freshness: v1::Freshness,
    /// Microseconds from the request's arrival until it was decoded.
    pub(crate) decode_us: u64,
    /// If this query was sampled for the hit statistics, the id under which the caller should
    /// report the request's actual cache hit; otherwise 0.
    pub(crate) sample_id: u64,
}

impl MatchAnswer {
    pub(crate) fn message(mut self) -> v1::MatchResponse {
        let workers = self
            .found
            .workers
            .iter()
            .map(|worker| self.worker(worker))
            .collect();
        v1::MatchResponse {
            workers,
            ..self.take_all_but_workers()
        }
    }

    fn worker(&self, found: &TrustedMatch) -> v1::WorkerMatch {
        v1::WorkerMatch {
            sample_id: self.sample_id,
            ..worker_match(found, self.found.prompt_tokens, self.pool.as_deref())
        }
    }

    /// Returns the encoded message. Takes half as long as encoding [`Self::message`], because the
    /// workers' descriptions are cached.
    pub(crate) fn encode(mut self, descriptions: &DescriptionCache) -> Encoded {
        if self.pool.is_some() || self.sample_id != 0 {
            return Encoded(self.message().encode_to_vec().into());
        }
        let mut bytes = Vec::with_capacity(128 * (1 + self.found.workers.len()));
        self.take_all_but_workers().encode_raw(&mut bytes);
        let tokens = self.found.prompt_tokens;
        let workers = &self.found.workers;
        let mut response = FieldWriter(&mut bytes);
        let mut describe = descriptions.writer();
        for worker in workers {
            // Write the cached description first, then the query's fields. This is valid because
            // protobuf allows fields in any order, and merges concatenated messages into one.
            response.message(1, |fields| {
                describe(&worker.matched.worker, fields.0);
                write_match_fields(fields, worker, tokens);
            });
        }
        Encoded(bytes.into())
    }

    fn take_all_but_workers(&mut self) -> v1::MatchResponse {
        let lengths = std::mem::take(&mut self.found.lengths);
        let found = &self.found;
        let decode_us = self.decode_us;
        let group = |group: &GroupBest| {
            let worker = |best: &Option<TrustedMatch>| Some(self.worker(best.as_ref()?));
            v1::GroupMatch {
                pd_group: group.pd_group.clone(),
                prefill: worker(&group.prefill),
                decode: worker(&group.decode),
            }
        };
        v1::MatchResponse {
            freshness: Some(self.freshness.clone()),
            workers: Vec::new(),
            lengths,
            prefix_hash: found.prefix_hash.map(|hash| hash.0),
            pool: self.pool.as_deref().map(pool_match),
            no_match: found.no_match.as_ref().map(no_match),
            prompt_tokens: found.prompt_tokens as u64,
            groups: found.groups.iter().map(group).collect(),
            timing: Some(v1::Timing {
                decode_us,
                hash_us: found.hash_us,
                search_us: found.search_us,
            }),
        }
    }
}

fn stream_cache(cache: &crate::node::ListedCache) -> v1::StreamCache {
    v1::StreamCache {
        tier: cache.tier.to_string(),
        blocks: cache.blocks as u64,
        tokens: cache.tokens,
        capacity_tokens: cache.capacity_tokens,
        eviction_age_ms: cache.eviction_age.map(|age| age.as_millis() as u64),
    }
}

/// Converts the result of an `Explain` call.
pub(crate) fn explain_response(
    explained: ExplainResult,
    hybrid_model: bool,
    pool: Option<&PoolAnswer>,
    decode_us: u64,
    freshness: v1::Freshness,
) -> v1::ExplainResponse {
    let timing = v1::Timing {
        decode_us,
        hash_us: explained.hash_us,
        search_us: explained.search_us,
    };
    let tokens = explained.prompt_tokens;
    let now_ms = crate::node::unix_ms();
    let worker = |explained: ExplainedWorker| {
        let worker = explained.explanation;
        let ReasonDetails { at_ms, seq, tier } = reason_details(&worker.reason);
        let mut detail = reason_text(&worker.reason, now_ms);
        if let Some((block, loss)) = &worker.earlier_loss {
            let token = block * worker.matched.block_size as usize;
            detail += &format!(
                " now, but the block at token {token} was {}",
                reason_text(loss, now_ms)
            );
        }
        v1::WorkerExplanation {
            prompt_blocks: worker.prompt_blocks as u64,
            broke_at: worker.broke_at.map(|block| block as u64),
            held_beyond: worker.held_beyond as u64,
            reason: end_reason(&worker.reason).into(),
            detail,
            at_ms,
            seq,
            tier,
            matched: Some(worker_match(
                &TrustedMatch {
                    matched: worker.matched,
                    trust: explained.trust,
                    drained: explained.drained,
                    rank_address: explained.rank_address,
                },
                tokens,
                pool,
            )),
        }
    };
    v1::ExplainResponse {
        history_since_ms: explained.history_since_ms,
        history: history_text(explained.history_since_ms, now_ms),
        workers: explained.workers.into_iter().map(worker).collect(),
        prompt_tokens: tokens as u64,
        timing: Some(timing),
        pool: pool.map(pool_match),
        freshness: Some(freshness),
        no_match: explained.no_match.as_ref().map(no_match),
        hybrid_model,
    }
}

fn pool_match(answer: &PoolAnswer) -> v1::PoolMatch {
    let content = answer.content.as_ref();
    let hosts = content.into_iter().flat_map(|content| &content.hosts);
    v1::PoolMatch {
        pool_id: answer.pool_id().into(),
        state: v1::PoolState::from(&answer.state).into(),
        reason: answer.state.reason().into(),
        matched_tokens: content.map(|content| content.end_from(0) as u64),
        age_ms: content.map_or(0, |content| content.age.as_millis() as u64),
        hosts: hosts
            .map(|(host, tokens)| (host.to_string(), *tokens as u64))
            .collect(),
    }
}

/// Converts the parts of a namespace that a client needs to compute its hashes.
pub(crate) fn block_hashing(namespace: &Namespace) -> v1::BlockHashing {
    v1::BlockHashing {
        tenant: namespace.tenant.to_string(),
        model: namespace.model.to_string(),
        block_size: namespace.block_size,
        salt: namespace.scheme.salt,
        lookahead: namespace.scheme.lookahead.into(),
        item_offsets: namespace.scheme.items == ItemForm::WithOffset,
    }
}

/// Converts the configuration and state of a pool (an external KV-cache store that engines share)
/// to its protocol message.
pub(crate) fn pool(config: &PoolConfig, state: &PoolState) -> v1::Pool {
    v1::Pool {
        pool_id: config.id.clone(),
        model: config.model.clone(),
        tenant: config.tenant.clone(),
        state: v1::PoolState::from(state).into(),
        reason: state.reason().into(),
    }
}

fn no_match(reason: &NoMatch) -> v1::NoMatch {
    v1::NoMatch {
        reason: no_match_reason(reason).into(),
        message: reason.to_string(),
    }
}

/// Returns the most frequently queried prefixes of all these tenants together, in descending order.
pub(crate) fn hot_response(
    tenants: &[HotTenant],
    request: &v1::HotPrefixesRequest,
    limit: usize,
    count_holders: impl Fn(&str, &HotPrefix) -> Option<u64>,
) -> v1::HotPrefixesResponse {
    let queries_per_s = tenants.iter().map(|tenant| tenant.per_s).sum();
    let all = tenants.iter().flat_map(|of| {
        of.prefixes
            .iter()
            .map(move |prefix| (of.tenant.as_str(), prefix))
    });
    let matching = all.filter(|(_, prefix)| {
        request
            .model
            .as_deref()
            .is_none_or(|model| *model == *prefix.model)
            && request
                .sequence_hash
                .is_none_or(|hash| hash == prefix.hash.0)
    });
    let mut hottest: Vec<(&str, &HotPrefix)> = matching.collect();
    // The sort is stable, so equally frequent prefixes keep their order.
    hottest.sort_by(|(_, a), (_, b)| b.per_s.total_cmp(&a.per_s));
    // Truncate before copying, because many prefixes may be tracked.
    hottest.truncate(limit);
    let encoded = hottest.into_iter().map(|(tenant, prefix)| v1::HotPrefix {
        tenant: tenant.to_owned(),
        model: prefix.model.as_ref().to_owned(),
        lora_name: prefix.lora.as_deref().map(str::to_owned),
        block_size: prefix.block_size,
        blocks: prefix.blocks as u64,
        tokens: prefix.blocks as u64 * u64::from(prefix.block_size),
        sequence_hash: prefix.hash.0,
        share: prefix.share,
        per_s: prefix.per_s,
        held_by: count_holders(tenant, prefix),
        sequence_hashes: match (request.sequence_hash, &prefix.hashes) {
            (Some(_), Some(hashes)) => hashes.iter().map(|hash| hash.0).collect(),
            _ => Vec::new(),
        },
    });
    let prefixes = encoded.collect();
    v1::HotPrefixesResponse {
        prefixes,
        queries_per_s,
        duplication: None,
    }
}

#[deny(clippy::wildcard_enum_match_arm)]
fn end_reason(reason: &Reason) -> v1::EndReason {
    match reason {
        Reason::Complete => v1::EndReason::Complete,
        Reason::NeverStored => v1::EndReason::NeverStored,
        Reason::Removed { .. } => v1::EndReason::Removed,
        Reason::Evicted { .. } => v1::EndReason::Evicted,
        Reason::Cleared { .. } => v1::EndReason::Cleared,
        Reason::LostInGap { .. } => v1::EndReason::LostInGap,
        Reason::OtherNamespace { .. } => v1::EndReason::OtherNamespace,
        Reason::GenerationChanged { .. } => v1::EndReason::GenerationChanged,
        Reason::GroupLacks { .. } => v1::EndReason::GroupLacks,
        Reason::NoEvents => v1::EndReason::NoEvents,
        Reason::BeforeJournal { .. } => v1::EndReason::BeforeJournal,
        _ => v1::EndReason::Unspecified,
    }
}

/// The time, batch and tier of the event that explains where a match ends.
#[derive(Debug, Default)]
struct ReasonDetails {
    at_ms: Option<u64>,
    seq: Option<u64>,
    tier: Option<String>,
}

#[deny(clippy::wildcard_enum_match_arm)]
fn reason_details(reason: &Reason) -> ReasonDetails {
    match reason {
        Reason::Removed { tier, at_ms, batch } => ReasonDetails {
            at_ms: Some(*at_ms),
            seq: Some(batch.0),
            tier: Some(tier.name().to_owned()),
        },
        Reason::Cleared { at_ms, batch } => ReasonDetails {
            at_ms: Some(*at_ms),
            seq: Some(batch.0),
            tier: None,
        },
        Reason::LostInGap { at_ms, first, .. } => ReasonDetails {
            at_ms: Some(*at_ms),
            seq: Some(first.0),
            tier: None,
        },
        Reason::Evicted { at_ms } | Reason::GenerationChanged { at_ms } => ReasonDetails {
            at_ms: Some(*at_ms),
            seq: None,
            tier: None,
        },
        Reason::Complete
        | Reason::NeverStored
        | Reason::OtherNamespace { .. }
        | Reason::GroupLacks { .. }
        | Reason::NoEvents
        | Reason::BeforeJournal { .. } => ReasonDetails::default(),
        _ => ReasonDetails::default(),
    }
}

fn worker_match(
    found: &TrustedMatch,
    prompt_tokens: usize,
    pool: Option<&PoolAnswer>,
) -> v1::WorkerMatch {
    let WorkerMatch {
        dp_rank,
        block_size,
        matched_blocks,
        matched_tokens,
        tiers,
        doubts,
        ..
    } = &found.matched;
    let tier = |tier: &TierMatch| v1::TierMatch {
        blocks: tier.blocks as u64,
        prefix_blocks: tier.prefix_blocks as u64,
        prefix_tokens: tier.prefix_blocks as u64 * u64::from(*block_size),
        tier: tier.tier.name().to_owned(),
    };
    let described = description(&found.matched.worker);
    v1::WorkerMatch {
        address: found.rank_address.clone().or(described.address),
        dp_rank: dp_rank.0,
        block_size: *block_size,
        matched_blocks: *matched_blocks as u64,
        matched_tokens: *matched_tokens as u64,
        uncached_tokens: prompt_tokens.saturating_sub(*matched_tokens) as u64,
        tiers: tiers.iter().map(tier).collect(),
        trust: Some(trust(&found.trust)),
        drained: found.drained,
        shows_evictions: found.trust.shows_evictions,
        doubts: api_doubts(*doubts),
        with_pool_tokens: pool
            .and_then(|pool| pool.reachable_tokens(&found.matched))
            .map(|tokens| tokens as u64),
        ..described
    }
}

/// Returns the fields of a `WorkerMatch` that do not depend on the query.
pub(super) fn description(worker: &WorkerSpec) -> v1::WorkerMatch {
    v1::WorkerMatch {
        worker_id: worker.id.as_str().to_owned(),
        address: worker.address.clone(),
        pod: worker.pod.as_ref().map(pod),
        service: worker.service.clone(),
        role: worker.role.clone(),
        pd_group: worker.pd_group.clone(),
        model: worker.model.clone(),
        labels: worker.labels.clone(),
        ..v1::WorkerMatch::default()
    }
}

/// Writes the fields of a `WorkerMatch` that are not part of the worker's [`description`]. A test
/// compares them with [`worker_match`].
fn write_match_fields(worker: &mut FieldWriter<'_>, found: &TrustedMatch, prompt_tokens: usize) {
    let WorkerMatch {
        dp_rank,
        block_size,
        matched_blocks,
        matched_tokens,
        tiers,
        doubts,
        ..
    } = &found.matched;
    if let Some(address) = &found.rank_address {
        // The last value of a field counts, so this replaces the description's address.
        worker.text(2, address);
    }
    worker.number(8, dp_rank.0.into());
    worker.number(9, (*block_size).into());
    worker.number(10, *matched_blocks as u64);
    worker.number(11, *matched_tokens as u64);
    worker.number(12, prompt_tokens.saturating_sub(*matched_tokens) as u64); // uncached_tokens
    for TierMatch {
        tier,
        blocks,
        prefix_blocks,
        ..
    } in tiers
    {
        worker.message(13, |fields| {
            fields.text(1, tier.name());
            fields.number(2, *blocks as u64);
            fields.number(3, *prefix_blocks as u64);
            fields.number(4, *prefix_blocks as u64 * u64::from(*block_size)); // prefix_tokens
        });
    }
    worker.message(14, |fields| {
        let trust = &found.trust;
        fields.number(6, api_trust_state(trust.state) as u64);
        fields.number(2, trust.generation.0);
        fields.optional(3, trust.applied.map(|seq| seq.0));
        fields.number(4, lag_ms(trust));
        fields.text(5, trust.reason_text());
    });
    doubts
        .iter()
        .for_each(|doubt| worker.number(17, api_doubt(doubt) as u64));
    worker.number(20, found.drained.into());
    worker.number(21, found.trust.shows_evictions.into());
}

fn pod(pod: &kvindex_core::worker::PodRef) -> v1::Pod {
    v1::Pod {
        namespace: pod.namespace.clone(),
        name: pod.name.clone(),
        uid: pod.uid.clone(),
    }
}

fn trust(trust: &Trust) -> v1::Trust {
    v1::Trust {
        state: api_trust_state(trust.state).into(),
        generation: trust.generation.0,
        applied_seq: trust.applied.map(|seq| seq.0),
        lag_ms: lag_ms(trust),
        reason: trust.reason_text().to_owned(),
    }
}

#[deny(clippy::wildcard_enum_match_arm)]
fn group(group: &kvindex_core::engine::GroupSpec) -> v1::KvCacheGroup {
    let kind = match group.kind {
        GroupKind::Full => v1::GroupKind::FullAttention,
        GroupKind::SlidingWindow => v1::GroupKind::SlidingWindow,
        GroupKind::Mamba => v1::GroupKind::Mamba,
        GroupKind::DrafterWindow => v1::GroupKind::DrafterWindow,
        GroupKind::Other | GroupKind::ChunkedLocal => v1::GroupKind::Unspecified,
        _ => v1::GroupKind::Unspecified,
    };
    v1::KvCacheGroup {
        group_idx: u32::from(group.group.0),
        kind: kind.into(),
        block_size: group.block_size,
        sliding_window: group.sliding_window.unwrap_or(0),
    }
}

/// Converts a registered worker.
#[deny(clippy::wildcard_enum_match_arm)]
pub(crate) fn worker(listed: ListedWorker) -> v1::Worker {
    let transfer = worker_transfer(&listed);
    let stated_transfer = stated_transfer(&listed.definition);
    let origin = match listed.origin {
        WorkerOrigin::Registered => v1::WorkerOrigin::Api,
        WorkerOrigin::Static => v1::WorkerOrigin::Configuration,
        WorkerOrigin::Discovered => v1::WorkerOrigin::Discovery,
    };
    let engine_fields = listed.definition.from_engine.iter();
    let engine_fields = engine_fields.map(ToString::to_string).collect();
    let stream = |stream: crate::node::ListedStream| v1::WorkerStream {
        dp_rank: stream.dp_rank.0,
        endpoint: stream.source.as_ref().map(|source| source.endpoint.clone()),
        replay_endpoint: stream
            .source
            .as_ref()
            .and_then(|source| source.replay_endpoint.clone()),
        snapshot_endpoint: stream
            .source
            .as_ref()
            .and_then(|source| source.snapshot_endpoint.clone()),
        topic: stream.source.map(|source| source.topic).unwrap_or_default(),
        trust: Some(trust(&stream.trust)),
        blocks: stream.blocks as u64,
        hash_check: hash_check(stream.hash_check).into(),
        caches: stream.caches.iter().map(stream_cache).collect(),
        connection_failure: stream.connection_failure.unwrap_or_default(),
    };
    let mut ranks = listed.definition.ranks();
    ranks.extend(listed.streams.iter().map(|stream| stream.dp_rank));
    let rank = |dp_rank: DpRank| v1::WorkerRank {
        dp_rank: dp_rank.0,
        address: listed.definition.rank_address(dp_rank),
        rank_header: listed.definition.rank_header(dp_rank),
    };
    let ranks = ranks.into_iter().map(rank).collect();
    let reported = listed
        .report
        .iter()
        .flat_map(|report| report.problems.iter().chain(&report.metrics_problem));
    let mut problems: Vec<_> = reported.map(engine_problem).collect();
    let unplaced = listed
        .streams
        .iter()
        .flat_map(|stream| &stream.placement_problems);
    for problem in unplaced.map(engine_problem) {
        // Skip duplicates, because a worker's ranks usually share the same problem.
        if !problems.contains(&problem) {
            problems.push(problem);
        }
    }
    let streams = listed.streams.into_iter().map(stream).collect();
    let without_events = listed.definition.lacks_events();
    let WorkerDefinition {
        spec,
        gap_policy,
        hash_profile,
        https,
        pod_unready,
        pod_terminating,
        pd_proxy,
        by_tenant,
        ..
    } = listed.definition;
    v1::Worker {
        shard: listed.shard.0.into(),
        worker_id: spec.id.as_str().to_owned(),
        engine: engine_kind(spec.engine).into(),
        copies: match spec.copies {
            kvindex_core::worker::CopyPolicy::Count => v1::CopyPolicy::Count,
            kvindex_core::worker::CopyPolicy::Set => v1::CopyPolicy::Set,
            _ => v1::CopyPolicy::Unspecified,
        }
        .into(),
        gap_policy: match gap_policy {
            kvindex_core::command::GapPolicy::Purge => v1::GapPolicy::Purge,
            kvindex_core::command::GapPolicy::KeepAsSuspect => v1::GapPolicy::KeepAsSuspect,
        }
        .into(),
        groups: spec.groups.iter().map(group).collect(),
        cleared: match spec.cleared {
            kvindex_core::engine::ClearPolicy::Device => v1::ClearPolicy::Device,
            kvindex_core::engine::ClearPolicy::DeviceAndHost => v1::ClearPolicy::DeviceAndHost,
            kvindex_core::engine::ClearPolicy::AllTiers => v1::ClearPolicy::AllTiers,
            _ => v1::ClearPolicy::Unspecified,
        }
        .into(),
        hidden_identity: match spec.hidden_identity {
            kvindex_core::engine::HiddenIdentity::Possible => v1::HiddenIdentity::Possible,
            kvindex_core::engine::HiddenIdentity::Unused => v1::HiddenIdentity::Unused,
            _ => v1::HiddenIdentity::Unspecified,
        }
        .into(),
        offload_chunk: spec.offload_chunk.unwrap_or(0),
        hash_profile: hash_profile.map(|profile| v1::HashProfile {
            algorithm: profile.algorithm,
            hash_seed: profile.hash_seed,
            none_hash: profile.none_hash,
        }),
        pod: spec.pod.as_ref().map(pod),
        model: spec.model,
        tenant: spec.tenant,
        engine_version: spec.engine_version,
        address: spec.address,
        service: spec.service,
        role: spec.role,
        pd_group: spec.pd_group,
        labels: spec.labels,
        ranks,
        streams,
        pd_proxy,
        https,
        drained: listed.drained,
        pod_unready,
        pod_terminating,
        transfer,
        stated_transfer,
        origin: origin.into(),
        engine_fields,
        by_tenant,
        without_events,
        described: listed
            .report
            .as_ref()
            .is_some_and(|report| report.is_described),
        served: listed.report.as_deref().and_then(served),
        problems,
    }
}

fn served(report: &EngineReport) -> Option<v1::Served> {
    let models = report.models.clone()?;
    Some(v1::Served {
        names: models.names,
        adapters: models.adapters,
        age_ms: None,
        cache_entries: report
            .description
            .as_ref()
            .and_then(|engine| engine.cache_entries)
            .unwrap_or(0),
        metrics_port: report.metrics_port().unwrap_or(0).into(),
        adapter_paths: models.adapter_paths.into_iter().collect(),
        max_model_len: models.longest_sequence.unwrap_or(0),
        block_size: report
            .description
            .as_ref()
            .and_then(|engine_info| engine_info.block_size)
            .unwrap_or(0),
        cache_tokens: report
            .description
            .as_ref()
            .and_then(|engine_info| engine_info.cache_tokens)
            .unwrap_or(0),
    })
}

pub(crate) fn engine_problem(problem: &EngineProblem) -> v1::EngineProblem {
    let EngineProblem {
        message,
        remedy,
        alarm,
        flag,
    } = problem.clone();
    v1::EngineProblem {
        message,
        remedy,
        alarm,
        flag: flag.unwrap_or_default().to_owned(),
    }
}

/// Converts a change of the index.
pub(crate) fn watch_event(event: &FeedEvent) -> v1::WatchResponse {
    v1::WatchResponse {
        worker_id: event.worker.as_str().to_owned(),
        dp_rank: event.dp_rank.0,
        generation: event.generation.0,
        seq: event.seq.map(|seq| seq.0),
        at_ms: event.at_ms,
        kind: v1::ChangeKind::from(event.kind).into(),
        tier: event
            .tier
            .as_ref()
            .map(|tier| tier.name().to_owned())
            .unwrap_or_default(),
        lora_name: event.lora.as_deref().map(str::to_owned),
        block_size: event.block_size,
        sequence_hashes: event.blocks.iter().map(|hash| hash.0).collect(),
        count: event.count,
        group_idx: u32::from(event.group.0),
    }
}

impl From<FeedKind> for v1::ChangeKind {
    fn from(kind: FeedKind) -> Self {
        match kind {
            FeedKind::Stored => Self::Stored,
            FeedKind::Removed => Self::Removed,
            FeedKind::Cleared => Self::Cleared,
            FeedKind::Gap => Self::Gap,
            FeedKind::Generation => Self::Generation,
            FeedKind::Registered => Self::Registered,
            FeedKind::Unregistered => Self::Unregistered,
        }
    }
}

impl From<&PoolState> for v1::PoolState {
    fn from(state: &PoolState) -> Self {
        match state {
            PoolState::Live => Self::Live,
            PoolState::Unproven => Self::Unproven,
            PoolState::Unknown(_) => Self::Unknown,
        }
    }
}

#[deny(clippy::wildcard_enum_match_arm)]
fn no_match_reason(reason: &NoMatch) -> v1::NoMatchReason {
    match reason {
        NoMatch::UnknownModel { .. } => v1::NoMatchReason::UnknownModel,
        NoMatch::FilteredOut => v1::NoMatchReason::FilteredOut,
        NoMatch::ShortPrompt { .. } => v1::NoMatchReason::ShortPrompt,
        NoMatch::UnknownAdapter => v1::NoMatchReason::UnknownAdapter,
        NoMatch::OtherBlockSize { .. } => v1::NoMatchReason::OtherBlockSize,
        _ => v1::NoMatchReason::Unspecified,
    }
}

fn hash_check(check: HashCheck) -> v1::HashCheck {
    match check {
        HashCheck::Unchecked => v1::HashCheck::Unchecked,
        HashCheck::Matches => v1::HashCheck::Matches,
        HashCheck::Differs => v1::HashCheck::Differs,
    }
}

#[deny(clippy::wildcard_enum_match_arm)]
fn engine_kind(kind: EngineKind) -> v1::EngineKind {
    match kind {
        EngineKind::Vllm => v1::EngineKind::Vllm,
        EngineKind::Sglang => v1::EngineKind::Sglang,
        EngineKind::Other => v1::EngineKind::Other,
        _ => v1::EngineKind::Unspecified,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvindex_core::ids::Generation;
    use kvindex_core::worker::PodRef;
    use kvindex_core::{BatchSeq, DpRank, KvIndex, Query, Tier, WorkerId};
    use kvindex_ingest::TrustReason;
    use kvindex_ingest::internal::{EventSource, NodeConditions, evaluate_trust};

    use crate::node::TrustState;

    fn found(name: &str, blocks: usize) -> TrustedMatch {
        let mut worker = WorkerSpec::new(WorkerId::new(name).unwrap(), "llama");
        worker.address = (blocks > 1).then(|| "10.0.0.1:8000".to_owned());
        worker.pod = Some(PodRef {
            namespace: "n".into(),
            name: name.into(),
            uid: String::new(),
        });
        worker.labels = [("zone".to_owned(), "a".to_owned())].into();
        let index = KvIndex::default();
        index.register(worker).unwrap();
        let mut matched = index
            .find(&Query::tokens("llama", &[]))
            .unwrap()
            .workers
            .remove(0);
        matched.dp_rank = DpRank(blocks as u32);
        matched.block_size = 16;
        matched.matched_blocks = blocks;
        matched.matched_tokens = 16 * blocks;
        let tiers = [Tier::Device, Tier::Host].into_iter().take(blocks);
        matched.tiers = tiers
            .map(|tier| TierMatch::new(tier, blocks, blocks))
            .collect();
        matched.doubts = [
            kvindex_core::Doubt::SilentClear,
            kvindex_core::Doubt::GuessedChunk,
        ]
        .into_iter()
        .take(blocks)
        .collect();
        let conditions = NodeConditions::default();
        let mut trust = evaluate_trust(&matched.stream, &EventSource::Pushed, conditions);
        trust.state = TrustState::Live;
        trust.generation = Generation(3);
        trust.applied = Some(BatchSeq(0));
        trust.lag = std::time::Duration::from_millis(5);
        trust.reason = Some(TrustReason::AnotherRank);
        trust.shows_evictions = blocks > 0;
        TrustedMatch {
            matched,
            trust,
            drained: blocks == 1,
            rank_address: (blocks == 2).then(|| "10.0.0.1:8002".to_owned()),
        }
    }

    fn answer() -> MatchAnswer {
        let workers = vec![found("a", 2), found("b", 1), found("c", 0)];
        let best = GroupBest {
            pd_group: "g".into(),
            prefill: Some(workers[0].clone()),
            decode: None,
        };
        let found = FindResult {
            prompt_tokens: 40,
            prefix_hash: Some(kvindex_core::SequenceHash(7)),
            workers,
            lengths: vec![v1::MatchLength {
                worker_ids: vec!["a".into()],
                ..Default::default()
            }],
            groups: vec![best],
            sample: None,
            no_match: Some(NoMatch::FilteredOut),
            hash_us: 1,
            search_us: 2,
        };
        let freshness = v1::Freshness {
            age_ms: Some(1),
            ..Default::default()
        };
        MatchAnswer {
            found,
            pool: None,
            freshness,
            decode_us: 3,
            sample_id: 0,
        }
    }

    #[test]
    fn encoded_answer_decodes_to_its_message() {
        let descriptions = DescriptionCache::default();
        for _ in 0..2 {
            let Encoded(bytes) = answer().encode(&descriptions);
            assert_eq!(
                v1::MatchResponse::decode(bytes).unwrap(),
                answer().message()
            );
        }
    }
}
