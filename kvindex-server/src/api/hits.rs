//! Implements the `Hits` call, which returns each model's cache hit rate and the causes of its
//! misses, from the hit statistics of all nodes.

use kvindex_core::StreamId;
use kvindex_core::limits::MAX_PROMPT_TOKENS;
use kvindex_engines::HYBRID_LIMIT;
use kvindex_proto::v1;

use super::Api;
use super::error::ApiError;
use crate::access::{Caller, Right};
use crate::exchange::statistics::hits_of_peers;
use crate::node::{EngineProblem, TrafficKey, UNSEEN_TIER_REMEDY};
use kvindex_hits::{
    self as hits, Bin, HitCounts, HitRate, ModelTimeline, ModelVerdict, QueryContext, QueryFailure,
    QueryScope, RETENTION_MS, Timeline,
};

/// Default time window of the statistics, in minutes. Equals the window of the `Traffic` call, so
/// that both calls cover the same period.
const DEFAULT_MINUTES: u32 = kvindex_traffic::MAX_MINUTES;
/// Minimum share of prompts that a prefix break (a token position at which prompts stop matching)
/// must affect to be listed.
const MIN_BREAK_SHARE: f64 = 0.05;
/// What [`HYBRID_LIMIT`] means for the statistics.
const HYBRID_BINS: &str = "So it gains at most what is estimated here, and text without such a state counts as never seen.";

/// Returns a query's context for the hit statistics, or `None` if the request sets `skip_hits`.
pub(super) fn query_context(request: &v1::MatchRequest) -> Option<QueryContext> {
    let context = QueryContext {
        will_report: request.will_report,
        is_scheduled: false,
        total_tokens: capped(request.total_tokens),
        repeated_tokens: 0,
    };
    (!request.skip_hits).then_some(context)
}

/// Caps a request's token count, so that one wrong estimate cannot outweigh all other requests.
pub(super) fn capped(tokens: u64) -> u64 {
    tokens.min(MAX_PROMPT_TOKENS as u64)
}

impl Api {
    /// Returns this node's id; 0 until the node has joined a cluster.
    pub(super) fn node_id(&self) -> u64 {
        self.cluster
            .replica()
            .map_or(0, |replica| replica.identity().node.0)
    }

    /// Returns the public id of a query that was sampled for the hit statistics. The upper 32 bits
    /// identify this node, so that any node can accept the caller's report about that query and
    /// forward it here.
    pub(super) fn sample_id(&self, sample: u32) -> u64 {
        self.node_id() << 32 | u64::from(sample)
    }

    pub(super) async fn hits(
        &self,
        caller: &Caller,
        request: &v1::HitsRequest,
    ) -> Result<v1::HitsResponse, ApiError> {
        caller.require(Right::Read)?;
        let named = request
            .tenant
            .as_deref()
            .map(|tenant| caller.tenant(Right::Read, tenant))
            .transpose()?;
        let minutes = if request.minutes == 0 {
            DEFAULT_MINUTES
        } else {
            request.minutes
        };
        let window_ms = u64::from(minutes) * 60_000;
        if window_ms > RETENTION_MS {
            return Err(ApiError::invalid(
                "minutes",
                format!(
                    "is {minutes}, but nodes keep only {}",
                    RETENTION_MS / 60_000
                ),
            ));
        }
        caller.budget().continue_long().await;
        let mut names = self.node.hits().counted_models();
        names.retain(|(tenant, model)| {
            caller.can_access(tenant)
                && named.is_none_or(|named| named == tenant)
                && request.model.as_ref().is_none_or(|named| named == model)
        });
        names.sort_unstable();
        let mut models = self.node.hits().timelines(&names, window_ms);
        let mut missing_nodes = Vec::new();
        let of_peers = hits_of_peers(&self.cluster, names, window_ms).await;
        let check = self.last_self_check.load_full();
        let is_visible = |failure: &QueryFailure| match failure.tenant() {
            Some(tenant) => caller.can_access(tenant) && named.is_none_or(|named| named == tenant),
            None => caller.has_all_tenants(),
        };
        for answer in of_peers {
            missing_nodes.extend(answer.as_ref().err().map(|node| node.0));
            for other in answer.unwrap_or_default() {
                if let Some(own) = models
                    .iter_mut()
                    .find(|own| (&own.tenant, &own.model) == (&other.tenant, &other.model))
                {
                    own.timeline.add_node(other.timeline);
                }
            }
        }
        models.retain(|model| {
            model.timeline.has_counts() || self.node.hits().has_workers(&model.tenant, &model.model)
        });
        Ok(v1::HitsResponse {
            models: models
                .into_iter()
                .map(|model| {
                    let cached_blocks = self.node.hits().cached_blocks(&model.tenant, &model.model);
                    let unplaced = self.node.unplaced_streams(&model.tenant, &model.model);
                    let key = TrafficKey::for_model(&model.tenant, &model.model);
                    let mut described = model_hits(&cached_blocks, model);
                    let ages = self.node.eviction_ages(&described.tenant, &described.model);
                    described.eviction_age = hits::eviction_age_text(&ages);
                    match check.models.get(&key) {
                        Some(verdict) => add_verdict(&mut described, verdict),
                        None if cached_blocks.is_empty() => {}
                        None => described.not_checked = "The self-check has not run yet.".into(),
                    }
                    add_unplaced_streams(&mut described, &unplaced);
                    if self
                        .node
                        .model_has_unseen_tier(&described.tenant, &described.model)
                    {
                        advise_events_of_tier(&mut described);
                    }
                    if self
                        .node
                        .is_hybrid_model(&described.tenant, &described.model)
                    {
                        described.summary += &format!(" {HYBRID_LIMIT} {HYBRID_BINS}");
                    }
                    if described.findings.is_empty() && described.losses.is_empty() {
                        described
                            .summary
                            .extend(hits::next_step_without_cause(described.hit_rate));
                    }
                    described
                })
                .collect(),
            minutes,
            period_ms: Timeline::period_ms(window_ms),
            missing_nodes,
            findings: check
                .failures
                .iter()
                .filter(|(failure, _)| is_visible(failure))
                .map(|(_, found)| found.clone().into())
                .collect(),
        })
    }
}

fn model_hits(
    cached_blocks: &[usize],
    ModelTimeline {
        tenant,
        model,
        timeline,
    }: ModelTimeline,
) -> v1::ModelHits {
    let total = timeline.total();
    let rate = HitRate::from_counts(&total);
    let bins = total.shown_bins();
    let bin = |bin: Bin| v1::TokenBin {
        name: v1::TokenFate::from(bin).into(),
        description: bin.description().into(),
        tokens: total.tokens(bin),
    };
    let prefix_break = |(token, prompts): &(u32, f64)| v1::PrefixBreak {
        token: *token,
        share: prompts / total.prompts,
        repeated_share: total.repeats.get(token).min(*prompts) / total.prompts,
    };
    let point = |point: hits::CurvePoint| v1::CurvePoint {
        cache_size: point.size,
        hit_rate: point.hit_rate(),
    };
    let losses = total.supported_losses();
    let repeated = losses.repeated_findings();
    let finding = |found: hits::HitFinding| v1::HitFinding {
        repeats_loss: repeated.contains(&found.cause),
        ..found.into()
    };
    let mut described = v1::ModelHits {
        tenant,
        model,
        summary: hits::summary(&total),
        findings: hits::with_uneven_caches(hits::findings(&total), cached_blocks)
            .into_iter()
            .map(finding)
            .collect(),
        eviction_age: String::new(),
        not_checked: String::new(),
        missing_prompts: String::new(),
        headline: hits::headline(&total),
        hit_rate: rate.share,
        hit_rate_source: v1::HitRateSource::from(rate.source).into(),
        disputed: rate.is_disputed,
        routed_hit_rate: total.hit_rate(),
        prompt_tokens: total.prompt_tokens(),
        bins: bins.iter().copied().map(bin).collect(),
        periods: timeline
            .periods()
            .filter(|(_, counts)| counts.prompt_tokens() > 0)
            .map(|(start_ms, counts)| period(start_ms, counts, &bins))
            .collect(),
        curve: if rate.is_disputed {
            Vec::new()
        } else {
            total.curve().into_iter().map(point).collect()
        },
        breaks: total
            .breaks
            .sorted()
            .iter()
            .map(prefix_break)
            .filter(|found| found.share >= MIN_BREAK_SHARE)
            .collect(),
        computed_tokens: total.computed.all as u64,
        recomputed_tokens: total.computed.recomputed as u64,
        samples: total.samples as u64,
        checks: total.checks as u64,
        losses: losses.ranked(),
        requests: total
            .requests
            .iter()
            // Skip empty groups of requests. One remains if its only sampled request was later
            // removed from the statistics.
            .filter(|(_, sum)| sum.requests >= 0.5)
            .map(|(scope, sum)| request_group(scope, sum.requests, sum.tokens))
            .collect(),
        engines: total.engines.hit_rate().map(|hit_rate| v1::EngineHits {
            prompt_tokens: total.engines.prompt,
            cached_tokens: total.engines.cached,
            hit_rate,
            pulled_tokens: total.engines_pulled,
        }),
    };
    if let Some(remedy) = hits::remedy_for_small_caches(&total, cached_blocks) {
        set_eviction_remedy(&mut described, &remedy);
    }
    described
}

/// Adds the result of the self-check.
fn add_verdict(hits: &mut v1::ModelHits, verdict: &ModelVerdict) {
    hits.not_checked = verdict.not_checked.unwrap_or_default().into();
    hits.missing_prompts = verdict.missing_prompts.clone().unwrap_or_default();
    for finding in &verdict.findings {
        if finding.is_alarm {
            hits.summary = format!("{}{}", hits.headline, hits::UNRELIABLE);
            // Without right matches, requests miss their caches whatever the router's policy is.
            hits.findings
                .retain(|known| known.cause != hits::ROUTED_PAST);
        }
        let after_alarms = hits.findings.partition_point(|known| known.alarm);
        hits.findings.insert(after_alarms, finding.clone().into());
    }
}

/// Adds a finding if some streams store blocks that the index cannot match. The statistics count the
/// tokens of such blocks as never seen before, so the summary's advice would wrongly blame the
/// prompts; this function replaces that advice too.
fn add_unplaced_streams(hits: &mut v1::ModelHits, unplaced: &[(StreamId, EngineProblem)]) {
    let Some(((first, problem), others)) = unplaced.split_first() else {
        return;
    };
    let streams = match others.len() {
        0 => first.to_string(),
        more => format!("{first} and {more} more"),
    };
    let finding = v1::HitFinding {
        cause: "unplaced_blocks".into(),
        alarm: problem.alarm,
        message: format!("At {streams}, {}.", problem.message),
        remedy: as_sentence(&problem.remedy),
        repeats_loss: false,
    };
    let (position, caveat) = if problem.alarm {
        (0, hits::UNRELIABLE)
    } else {
        (
            hits.findings.partition_point(|known| known.alarm),
            " Other causes can show only once the missed prefixes are recovered.",
        )
    };
    hits.findings.insert(position, finding);
    hits.summary = format!("{}{caveat}", hits.headline);
}

/// Replaces the remedy for evictions, because the engines already have a slower tier.
fn advise_events_of_tier(hits: &mut v1::ModelHits) {
    let remedy = format!(
        "The engines have a tier without events, which may still hold these blocks. {}",
        as_sentence(UNSEEN_TIER_REMEDY)
    );
    set_eviction_remedy(hits, &remedy);
    for loss in hits
        .losses
        .iter_mut()
        .filter(|loss| loss.cause() == v1::LossCause::Evicted)
    {
        loss.remedy.clone_from(&remedy);
    }
}

fn as_sentence(text: &str) -> String {
    let mut letters = text.chars();
    let first = letters.next().map(|first| first.to_ascii_uppercase());
    first.into_iter().chain(letters).chain(['.']).collect()
}

/// If one of the findings in `hits` is about eviction, replaces its generic remedy with `remedy`.
/// Also updates the remedy of the entry in `hits.losses` that has the same cause.
fn set_eviction_remedy(hits: &mut v1::ModelHits, remedy: &str) {
    let mut findings = hits.findings.iter_mut();
    let Some(finding) = findings.find(|found| found.cause == Bin::Evicted.name()) else {
        return;
    };
    finding.remedy = remedy.into();
    let is_eviction = |loss: &&mut v1::CacheLoss| loss.cause() == v1::LossCause::Evicted;
    if let Some(loss) = hits.losses.iter_mut().find(is_eviction) {
        loss.remedy = remedy.into();
    }
}

fn period(start_ms: u64, counts: &HitCounts, bins: &[Bin]) -> v1::HitPeriod {
    let tokens = bins.iter().map(|&bin| counts.tokens(bin));
    v1::HitPeriod {
        start_ms,
        tokens: tokens.collect(),
    }
}

fn request_group(scope: &QueryScope, requests: f64, tokens: f64) -> v1::RequestGroup {
    let kind = match scope {
        QueryScope::Whole => v1::RequestKind::Matched,
        QueryScope::KnownPrefix | QueryScope::PartialPrompt => v1::RequestKind::Estimated,
        QueryScope::Unmatched(_) => v1::RequestKind::Unmatched,
    };
    v1::RequestGroup {
        kind: kind.into(),
        reason: scope.reason().into(),
        requests: requests.round() as u64,
        tokens: tokens.round() as u64,
    }
}
