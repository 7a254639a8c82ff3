//! Generates text from a model's hit counts: a summary, and the causes of lost hits with their
//! remedies. A *bin* counts the prompt tokens with one cache outcome, such as reused or evicted.
//! The *curve* estimates the hit rate for other cache sizes.

use kvindex_engines::{BlindReason, SKIPS_CACHE, TOO_SHORT};
use kvindex_traffic::{MAX_DIFFERENCE, MIN_SHOWN_SHARE, whole_percent as percent};

use super::counts::{Bin, HitCounts, ratio};
use super::losses::with_commas;
use super::rate::{HitRate, RateSource};
use super::requests::{NO_EVENTS, QueryScope};

/// Minimum number of sampled queries for shares of tokens or prompts to be meaningful.
const MIN_SAMPLES: f64 = 20.0;
/// Minimum number of sampled blocks that engines must have computed for `recomputed_share` to be
/// meaningful.
const MIN_COMPUTED_BLOCKS: u64 = 100;
/// Minimum share of the tokens for a bin to be reported as a cause.
const MIN_TOKEN_SHARE: f64 = 0.1;
/// Minimum share of the prompts for a prompt pattern to be reported as a cause. One application
/// of four must reach it, although its first prompts repeat nothing.
const MIN_PROMPT_SHARE: f64 = 0.1;
/// Minimum share of short prompts for a finding. A few are normal, for example as health checks.
const MIN_SHORT_SHARE: f64 = 0.3;
/// Minimum number and share of failed checks for the alarm that an engine's events do not reach the
/// index. The share is low, because just one of many streams may be affected. The Helm chart's
/// alerts use the same values.
const MIN_FAILED_CHECKS: f64 = 5.0;
const MIN_STALE_SHARE: f64 = 0.01;
/// Below this hit rate, a report without a cause names the next step.
const LOW_HIT_RATE: f64 = 0.5;
/// The text mentions estimates only if they cover at least this share of the tokens. Hits are
/// estimated if a response lacks `cached_tokens`, or if only a known prefix (the part that the
/// router saw in an earlier request) was matched.
const MIN_ESTIMATED_SHARE: f64 = 0.1;
/// Maximum relative error of a prompt's token count, if that is estimated from the text's size in
/// bytes.
const MAX_LENGTH_ERROR: f64 = 0.3;
/// Remedies for responses whose `usage` lacks `cached_tokens`, and for responses without a `usage`.
const ASK_FOR_CACHED_TOKENS: &str =
    "Start vLLM with --enable-prompt-tokens-details, and SGLang with --enable-cache-report.";
const ASK_FOR_USAGE: &str = "Most were reported without a usage. A streamed chat or completion has it only with \
    \"stream_options\": {\"include_usage\": true} in the request. If the usage then lacks cached_tokens, start \
    vLLM with --enable-prompt-tokens-details, and SGLang with --enable-cache-report.";
/// Minimum share of never-seen tokens for the summary to explain them.
const MIN_NEVER_SEEN_SHARE: f64 = 0.5;

/// Warning appended to the headline while the index returns wrong matches.
pub const UNRELIABLE: &str = " The bins and the curve are unreliable while there is an alarm.";

/// Name of the finding about tokens that another worker had cached.
pub const ROUTED_PAST: &str = "routed_past";
/// Evictions are attributed to the cache size only if quadrupling the caches would raise the hit
/// rate by at least this much.
const MIN_CACHE_GAIN: f64 = 0.05;
/// Doubling the caches counts as sufficient if quadrupling them would add less than this to the hit
/// rate.
const MAX_FURTHER_GAIN: f64 = 0.03;
/// KV cache size of one token in an 8B model such as Llama 3.1, in bfloat16. Engines do not report
/// this size for their own model.
const EXAMPLE_TOKEN_KIB: u64 = 128;

/// Remedies for the causes that are counted in two places: in a bin, and among the tokens that
/// conversation turns failed to reuse.
pub(super) const EVICTION_REMEDY: &str = "Unless engines have restarted, add a host tier or enlarge it, add engines, or \
    let batch agents take turns with --admission.";
pub(super) const DETOUR_REMEDY: &str = "A few moves are the price of an even load. If there are many, add engines, and \
    use the default --policy. If your own router chooses, give matches more weight.";
pub(super) const FAILED_PULL_REMEDY: &str = "Check that the engines reach each other at the host and port of their peer \
    tiers, and that their host tiers are large enough. The status page shows the sources that have failed.";

/// A cause of lost hits.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HitFinding {
    /// Name of the cause, as in docs/reference/hits.md.
    pub cause: &'static str,
    /// Whether the index gives the router wrong matches.
    pub is_alarm: bool,
    /// Description of the finding.
    pub message: String,
    /// Recommended action.
    pub remedy: &'static str,
}

/// Returns the hit rate and its source as a sentence. Scripts look for "hit rate is N %" and "is at
/// least N %".
pub fn headline(counts: &HitCounts) -> String {
    let rate = HitRate::from_counts(counts);
    let Some(share) = rate.share.map(percent) else {
        if counts.prompt_tokens() == 0 {
            return "The hit rate is unknown, because no request has been counted yet.".into();
        }
        if counts.hit_rate().is_some() {
            return format!(
                "The hit rate is unknown; for {} of the tokens there was no match and no cached_tokens.",
                percent(counts.routed_share(Bin::Unknown))
            );
        }
        return format!(
            "The hit rate is unknown, because the router does not report which engines it chooses. {}",
            matched_share(counts)
        );
    };
    match rate.source {
        RateSource::Responses => {
            format!("The hit rate is {share}, by the cached_tokens of the responses.")
        }
        RateSource::Engines => format!("The hit rate is {share}, by the engines' own counters."),
        RateSource::LowerBound => format!(
            "The hit rate is at least {share}; for {} of the tokens there was no match and no cached_tokens.",
            percent(counts.routed_share(Bin::Unknown))
        ),
        RateSource::Estimate | RateSource::Unknown => {
            format!("The hit rate is {share} by an estimate from the index.")
        }
    }
}

/// Returns the headline, and the possible gains in a few sentences.
#[must_use]
pub fn summary(counts: &HitCounts) -> String {
    let rate = HitRate::from_counts(counts);
    let mut text = headline(counts);
    text.extend(pulled_part(counts));
    if rate.share.is_some() && counts.hit_rate().is_none() && counts.prompt_tokens() > 0 {
        text += &format!(" {}", matched_share(counts));
    }
    if rate.is_disputed {
        text += " kvindex's own count differs, so the forecast and the causes that rest on it are left out.";
    } else if counts.samples > 0.0 && counts.samples < MIN_SAMPLES {
        text += &format!(" Some causes show only after {MIN_SAMPLES} matched requests.");
    } else if !alarms(counts).is_empty() {
        text += UNRELIABLE;
    } else if let [_, today, doubled, _] = counts.curve()[..] {
        let gain = match today.routed.zip(doubled.routed) {
            Some((today, doubled)) => doubled - today,
            None => doubled.longest_match - today.longest_match,
        };
        text += &doubling_estimate(gain);
    }
    if let Some(share) = recomputed_share(counts) {
        text += &format!(
            " Of the tokens that engines computed, {} were cached at another engine.",
            percent(share)
        );
        // Only the scheduler plans pulls (one engine fetching a cached prefix from another), so
        // suggest them only if a router is in use.
        let is_routed = counts.hit_rate().is_some();
        if share >= MIN_TOKEN_SHARE && is_routed && !has_pulls(counts) {
            text += " vLLM engines with a peer tier can pull such tokens instead of computing them, unless the requests \
                 score their prompts: with `prompt_logprobs`, an engine reads no cache.";
        }
    }
    let unmeasured = counts.unmeasured_share();
    if unmeasured >= MIN_ESTIMATED_SHARE && !rate.is_disputed {
        text += &format!(
            " For {} of the tokens, the response did not report its hit. {}",
            percent(unmeasured),
            remedy_for_unmeasured(counts)
        );
    }
    let never_seen = counts.share(Bin::NeverSeen);
    if never_seen >= MIN_NEVER_SEEN_SHARE && counts.samples >= MIN_SAMPLES && !rate.is_disputed {
        text += &format!(
            " {} of the prompt tokens were never seen at their position. Known text counts as new after any change \
             before it, for example if retrieved documents (RAG) come in a changing order.",
            percent(never_seen)
        );
    }
    text
}

fn matched_share(counts: &HitCounts) -> String {
    format!(
        "In the sampled queries, the best match covered {} of the prompt tokens.",
        percent(counts.cached_share())
    )
}

/// Describes the estimated gain of doubling the caches. The curve models full caches under a steady
/// load, so only its differences can be compared with a measured hit rate.
fn doubling_estimate(gain: f64) -> String {
    match (100.0 * gain).round() as i64 {
        ..=1 => " By an estimate, twice the cache memory would hardly raise the hit rate.".into(),
        points => format!(" Twice the cache memory would add an estimated {points} points."),
    }
}

/// Returns the remedy for the main reason why responses lack `cached_tokens`.
fn remedy_for_unmeasured(counts: &HitCounts) -> &'static str {
    let unmeasured = counts.routed_tokens - counts.measured_tokens;
    if 2.0 * counts.tokens_without_usage > unmeasured {
        ASK_FOR_USAGE
    } else {
        ASK_FOR_CACHED_TOKENS
    }
}

fn has_pulls(counts: &HitCounts) -> bool {
    counts.engines_pulled > 0 || counts.has_planned_pulls()
}

/// Returns a sentence about the pulled part of the hit rate, using the same source as the hit rate;
/// `None` if nothing was pulled.
fn pulled_part(counts: &HitCounts) -> Option<String> {
    let share = match HitRate::from_counts(counts).source {
        RateSource::Engines => ratio(counts.engines_pulled as f64, counts.engines.prompt as f64)?,
        RateSource::Responses | RateSource::Estimate | RateSource::LowerBound => {
            counts.routed_share(Bin::Pulled) + counts.routed_share(Bin::PullPlanned)
        }
        RateSource::Unknown => return None,
    };
    (share >= MIN_SHOWN_SHARE).then(|| {
        format!(
            " That includes the {} of the prompt tokens that engines pulled from each other.",
            percent(share)
        )
    })
}

/// Returns the share of the computed tokens that another engine had cached; `None` if too few
/// blocks were tracked.
fn recomputed_share(counts: &HitCounts) -> Option<f64> {
    let computed = counts.computed;
    ratio(computed.recomputed, computed.all).filter(|_| computed.blocks >= MIN_COMPUTED_BLOCKS)
}

/// Returns the causes of lost hits, alarms first.
#[must_use]
pub fn findings(counts: &HitCounts) -> Vec<HitFinding> {
    let mut all = alarms(counts);
    all.extend(difference_from_engines(counts));
    all.extend(unmatched_requests(counts));
    all.extend(prompt_forms(counts));
    all.extend(cached_elsewhere(counts));
    all.extend(large_bins(counts));
    if all.iter().all(|found| found.cause != Bin::Evicted.name()) {
        all.extend(computed_after_eviction(counts));
    }
    all.extend(counts.supported_losses().findings(counts.prompt_tokens()));
    all
}

/// Returns findings for prompt patterns that defeat the cache. They are detected from the queries,
/// regardless of what the engines did.
fn prompt_forms(counts: &HitCounts) -> Vec<HitFinding> {
    let mut all = Vec::new();
    let mut add = |cause, message, remedy| {
        all.push(HitFinding {
            cause,
            is_alarm: false,
            message,
            remedy,
        });
    };
    let has_samples = counts.samples >= MIN_SAMPLES;
    let prompt_share = |prompts, min_share| {
        ratio(prompts, counts.prompts)
            .filter(|share| has_samples && *share >= min_share)
            .map(percent)
    };

    if let Some(share) = prompt_share(counts.resalted_prompts, MIN_PROMPT_SHARE) {
        add(
            "changing_salt",
            format!("{share} of the prompts repeat a known text with a new cache salt."),
            "Use one cache_salt for all requests that may share their cache. With a log of requests, \
             `kvindex explain --prompts FILE` shows what the salts cost.",
        );
    }
    if let Some((start, prompts)) = counts.repeats.sorted().first()
        && let Some(share) = prompt_share(*prompts, MIN_PROMPT_SHARE)
    {
        let last = start + counts.block_size.saturating_sub(1);
        add(
            "changing_prefix",
            format!(
                "{share} of the prompts diverge within tokens {start} to {last}, and then continue with a known text."
            ),
            "Look for a timestamp, an id or a header there, and move it to the end of the prompt. If retrieved \
             documents (RAG) begin there, put them into a fixed order. With a log of requests, \
             `kvindex explain --prompts FILE` names the field.",
        );
    }
    if let Some(share) = prompt_share(counts.short_prompts, MIN_SHORT_SHARE) {
        add(
            "short_prompts",
            format!(
                "{share} of the prompts are no longer than one block of {} tokens.",
                counts.block_size
            ),
            "Engines reuse only whole blocks. If these prompts matter, lower the engines' block size.",
        );
    }
    all
}

/// Returns a finding about the prefill that cache-aware routing would save; `None` if a router
/// reports which workers it chooses, because the bins then show that.
fn cached_elsewhere(counts: &HitCounts) -> Option<HitFinding> {
    if counts.hit_rate().is_some() || counts.running_tokens >= 1.0 {
        return None;
    }
    let share = recomputed_share(counts).filter(|share| *share >= MIN_TOKEN_SHARE)?;
    let matched = counts.cached_share();
    let queries = match counts.engines.hit_rate() {
        Some(reused) => format!(
            "Routers query this model and match {}; the engines reuse {}.",
            percent(matched),
            percent(reused)
        ),
        None => format!("Routers query this model and match {}.", percent(matched)),
    };
    let (evidence, remedy) = if counts.samples < 1.0 {
        (
            "No router queries this model.".to_owned(),
            "Send the requests through `kvindex router` or a gateway with `kvindex picker`, or let your own router \
             follow the matches of kvindex.",
        )
    } else {
        (
            queries,
            "A few moves are the price of an even load, and requests that arrive together cannot match each other. If \
             there are many, perhaps the router ignores the answers, weighs them too little, or gets them after its \
             timeout. It may also use another tokenizer or chat template than the engine, or omit the header \
             x-data-parallel-rank. Or a worker has another engine's event endpoint, or engines that only decode lack \
             their role (`kvindex register --role decode`). Send a new prompt to one engine, and see which worker `kvindex match --request FILE` names.",
        )
    };
    Some(HitFinding {
        cause: ROUTED_PAST,
        is_alarm: false,
        message: format!(
            "{} of the computed tokens were cached at another engine. {evidence}",
            percent(share)
        ),
        remedy,
    })
}

/// Returns a finding about evictions from the events alone. They also show the evictions that no
/// query does, such as those behind a known prefix.
fn computed_after_eviction(counts: &HitCounts) -> Option<HitFinding> {
    let computed = counts.computed;
    let all_tokens = computed.all.max(counts.prompt_tokens() as f64);
    if computed.blocks < MIN_COMPUTED_BLOCKS || computed.evicted < MIN_TOKEN_SHARE * all_tokens {
        return None;
    }
    let share = ratio(computed.evicted, computed.all)?;
    Some(HitFinding {
        cause: Bin::Evicted.name(),
        is_alarm: false,
        message: format!(
            "{} of the computed tokens had been cached before, and were evicted.",
            percent(share)
        ),
        remedy: EVICTION_REMEDY,
    })
}

/// Returns the sentences that end a summary without a cause, if its hit rate is low.
pub fn next_step_without_cause(hit_rate: Option<f64>) -> Option<&'static str> {
    (hit_rate? < LOW_HIT_RATE).then_some(
        " No cause was found in evictions or routing. To see whether clients change their prompts, log some requests, \
         and run `kvindex explain --prompts FILE`.",
    )
}

/// Returns the share of the prompt tokens whose requests were matched by a known prefix.
fn known_prefix_share(counts: &HitCounts) -> f64 {
    let tokens = counts.requests.tokens(&QueryScope::KnownPrefix);
    ratio(tokens, counts.prompt_tokens() as f64).unwrap_or(0.0)
}

/// Returns a finding for each large bin of lost hits, unless the engines' counters contradict the
/// bins.
fn large_bins(counts: &HitCounts) -> Vec<HitFinding> {
    if counts.samples < MIN_SAMPLES || HitRate::from_counts(counts).is_disputed {
        return Vec::new();
    }
    let by_prefix = known_prefix_share(counts);
    let mut all = Vec::new();
    for (bin, cause, what, remedy) in [
        (
            Bin::Elsewhere,
            ROUTED_PAST,
            "were cached at an engine that the router did not choose",
            DETOUR_REMEDY,
        ),
        (
            Bin::Evicted,
            Bin::Evicted.name(),
            "had been evicted",
            EVICTION_REMEDY,
        ),
        (
            Bin::Cleared,
            Bin::Cleared.name(),
            "were lost when a cache was cleared",
            "Find out why engines restart, sleep or are replaced.",
        ),
        (
            Bin::Unused,
            Bin::Unused.name(),
            "were cached at the chosen engine, but it computed them again",
            "Look for long queues, in which a request outlasts its blocks. If the share is large, the engines' event \
             endpoints may be swapped, or the router does not send the rank in the header x-data-parallel-rank.",
        ),
        (
            Bin::PullFailed,
            Bin::PullFailed.name(),
            "were to be pulled from another engine, but were computed again",
            FAILED_PULL_REMEDY,
        ),
    ] {
        if counts.share(bin) < MIN_TOKEN_SHARE {
            continue;
        }
        let share = percent(counts.share(bin));
        let mut message = format!("{share} of the prompt tokens {what}.");
        // `Unused` is never an estimate, because it counts only prompts that were matched in full.
        if by_prefix >= MIN_ESTIMATED_SHARE && bin != Bin::Unused {
            message += " The share is an estimate, because long conversations were matched by their prefixes.";
        }
        all.push(HitFinding {
            cause,
            is_alarm: false,
            message,
            remedy,
        });
    }
    all
}

/// Returns how many times larger the caches should be; `None` if that would hardly help.
fn needed_cache_factor(counts: &HitCounts) -> Option<f64> {
    if HitRate::from_counts(counts).is_disputed {
        return None;
    }
    let [_, today, doubled, quadrupled] = counts.curve()[..] else {
        return None;
    };
    if quadrupled.longest_match - today.longest_match < MIN_CACHE_GAIN {
        return None;
    }
    let is_doubling_enough = quadrupled.longest_match - doubled.longest_match < MAX_FURTHER_GAIN;
    Some(if is_doubling_enough {
        doubled.size
    } else {
        quadrupled.size
    })
}

/// Returns the remedies for caches that are too small, including a recommended host tier size;
/// `None` if they are large enough. `cached_blocks` has one entry per cache.
pub fn remedy_for_small_caches(counts: &HitCounts, cached_blocks: &[usize]) -> Option<String> {
    let factor = needed_cache_factor(counts)?;
    let fullest = *cached_blocks.iter().max()? as f64 * f64::from(counts.block_size);
    let tokens = (factor * fullest) as u64;
    let gigabytes = (tokens * (EXAMPLE_TOKEN_KIB << 10)).div_ceil(1_000_000_000);
    let tokens = with_commas(tokens);
    Some(format!(
        "The conversations exceed the caches, and evict each other. In the order of their gain: (1) Give each engine a \
         host tier of {factor} times its present cache, or {tokens} tokens. That is {gigabytes} GB at \
         {EXAMPLE_TOKEN_KIB} KiB a token, as in an 8B model. (2) Add engines. (3) For batch agents, start the router or \
         picker with --admission, so that they take turns."
    ))
}

/// Returns the size of the host tier in a text of [`remedy_for_small_caches`]; `None` for any other
/// remedy. The API has that size only in this text.
pub fn advised_host_tier_bytes(remedy: &str) -> Option<u64> {
    let (before, _) = remedy.split_once(" GB at ")?;
    let gigabytes: u64 = before.rsplit(' ').next()?.parse().ok()?;
    gigabytes.checked_mul(1_000_000_000)
}

/// Replaces the advice to add cache memory if existing caches are hardly used. `cached_blocks` has
/// one entry per cache.
pub fn with_uneven_caches(
    mut findings: Vec<HitFinding>,
    cached_blocks: &[usize],
) -> Vec<HitFinding> {
    let fullest = cached_blocks.iter().copied().max().unwrap_or(0);
    let unused = cached_blocks
        .iter()
        .filter(|blocks| 4 * **blocks < fullest)
        .count();
    if let Some(finding) = findings
        .iter_mut()
        .find(|it| it.cause == Bin::Evicted.name() && unused > 0)
    {
        finding.cause = "uneven_caches";
        finding.message += &format!(
            " {unused} of {} caches hold less than a quarter of the fullest one.",
            cached_blocks.len()
        );
        finding.remedy = "Unless those engines are new, spread conversations over all of them, as the call Schedule does.";
    }
    findings
}

/// Returns a finding, with the likely reason, if the engines' own counters contradict the hit rate.
fn difference_from_engines(counts: &HitCounts) -> Option<HitFinding> {
    if !HitRate::from_counts(counts).is_disputed {
        return None;
    }
    let (own, theirs) = counts.hit_rate().zip(counts.engines.hit_rate())?;
    let routed = counts.routed_tokens;
    let served = counts.engines.prompt as f64;
    let bypassed = ratio(served - routed, served)?;
    // A response without `cached_tokens` may have no usage at all, and its prompt's length is then
    // an estimate too.
    let length_error = MAX_LENGTH_ERROR * counts.unmeasured_share();
    let (cause, remedy) = if bypassed >= MAX_DIFFERENCE + length_error {
        (
            format!(
                "No router has reported {} of the engines' prompt tokens.",
                percent(bypassed)
            ),
            "Look for clients that call the engines directly, such as `kvindex bench`, and for routers that do not \
             report their routes. The engines also count requests that still run, and each choice of a request with \
             n > 1.",
        )
    } else if counts.unmeasured_share() >= MIN_SHOWN_SHARE {
        (
            "Responses lack cached_tokens, so kvindex estimates their hits.".into(),
            remedy_for_unmeasured(counts),
        )
    } else {
        (
            "Both have counted the same amount of tokens.".into(),
            "Compare a longer time with `kvindex hits --last`, because kvindex samples the requests of a busy model.",
        )
    };
    let message = format!(
        "kvindex counts a hit rate of {}, the engines {}. {cause}",
        percent(own),
        percent(theirs)
    );
    Some(HitFinding {
        cause: "engines_differ",
        is_alarm: false,
        message,
        remedy,
    })
}

/// Returns a finding if a large share of the tokens was routed without a match. Short prompts need
/// no match, and do not count.
fn unmatched_requests(counts: &HitCounts) -> Option<HitFinding> {
    let blind = || {
        let unmatched = counts.requests.unmatched();
        unmatched.filter(|(reason, _)| *reason != TOO_SHORT)
    };
    let tokens = blind().map(|(_, sum)| sum.tokens).sum();
    let share =
        ratio(tokens, counts.prompt_tokens() as f64).filter(|share| *share >= MIN_TOKEN_SHARE)?;
    let (reason, _) = blind().max_by(|a, b| a.1.tokens.total_cmp(&b.1.tokens))?;
    Some(HitFinding {
        cause: "unmatched",
        is_alarm: false,
        message: format!(
            "{} of the prompt tokens were routed without a match, mostly because of {reason}.",
            percent(share)
        ),
        remedy: remedy_without_match(reason),
    })
}

/// Returns the remedy for requests that had no match. Each router defines its own reasons; this
/// function knows the gateway's.
fn remedy_without_match(reason: &str) -> &'static str {
    let known = match reason {
        NO_EVENTS => Some(BlindReason::NotIndexed),
        _ => reason.parse().ok(),
    };
    match known {
        Some(BlindReason::NotIndexed) => {
            "The index has no KV events from these engines, so kvindex cannot tell why they miss. For vLLM and \
             SGLang, `kvindex doctor` prints the engine command that publishes them."
        }
        Some(BlindReason::NoRenderRoute) => {
            "The engines do not give the token ids of this API. SGLang gives them only for chats and completions, and \
             has no flag for more. vLLM gives them with --enable-scale-out."
        }
        Some(BlindReason::WrongTokenIds) => {
            "The engines' own counts show that the router's token ids are not their prompts, so it has paused \
             matching for these clients; its log names them. Start vLLM with --enable-scale-out, because /tokenize \
             ignores some fields of a chat. Give all engines and the render service the same chat template and \
             flags. If the engines have a cache tier without KV events, their hits there can be the cause too."
        }
        Some(BlindReason::Multimodal) => {
            "A new image has no match, because no request waits for its hash. Later requests with it are matched if \
             they contain it as base64, and vLLM runs with --enable-scale-out. The router's log says if it has \
             paused these matches because the hashes are not the engines'."
        }
        Some(BlindReason::TokenizerLate | BlindReason::TokenizerSkipped) => {
            "The engines were too slow in giving the token ids. Give them more CPU, or raise the --tokenize-timeout \
             of the router or picker."
        }
        Some(BlindReason::TokenizerFailed | BlindReason::TokenizerRejected) => {
            "The engines did not give the token ids. `kvindex explain --request FILE` shows their answer to a request."
        }
        Some(BlindReason::IndexUnavailable) => {
            "No node answered in time. Check the nodes with `kvindex doctor`, or raise the --match-timeout of the \
             router or picker."
        }
        Some(BlindReason::Displaced) => {
            "Too many long prompts arrived at once. Add replicas of the router or picker."
        }
        Some(BlindReason::Suspect) => {
            "The event streams were not reliable. `kvindex workers` shows why."
        }
        Some(BlindReason::NewCredential) => {
            "An API key is matched only after an engine has accepted it. Reuse keys between requests."
        }
        None if reason == SKIPS_CACHE => {
            "These requests make the engine compute their whole prompt, for example with `prompt_logprobs` or `echo`. \
             Leave such fields out unless the client needs the prompt's log probabilities."
        }
        _ => {
            "kvindex cannot know the tokens of such requests. It routes them by their text and by the load. If \
             their beginnings are equal, send a session id in `x-session-id`."
        }
    }
}

fn alarms(counts: &HitCounts) -> Vec<HitFinding> {
    let mut all = Vec::new();
    let mut add = |cause, message, remedy| {
        all.push(HitFinding {
            cause,
            is_alarm: true,
            message,
            remedy,
        });
    };
    if counts.stale.requests >= MIN_FAILED_CHECKS.max(MIN_STALE_SHARE * counts.checks) {
        let workers = counts.stale.workers.sorted();
        let named: Vec<_> = workers.iter().take(3).map(|(id, _)| id.as_str()).collect();
        let more = if workers.len() > 3 { " and others" } else { "" };
        let evidence = format!(
            "{} of {} checked requests, at {}{more}",
            counts.stale.requests,
            counts.checks,
            named.join(", ")
        );
        add(
            "stale_stream",
            format!("Engines serve prompts, but the index lacks their events ({evidence})."),
            "Check these streams with `kvindex workers`: each endpoint must belong to the engine at the worker's address.",
        );
    }
    if counts.block_size == 0 && counts.blockless_samples >= MIN_SAMPLES {
        add(
            "no_blocks",
            "No engine has announced a block: events do not arrive, or all prompts are shorter than one block.".into(),
            "Check the streams with `kvindex workers`, and the engines' block size.",
        );
    }
    all
}

#[cfg(test)]
mod tests {
    use kvindex_proto::v1;

    use super::super::curve::BlockAge;
    use super::super::losses::ReportedLoss;
    use super::*;

    #[test]
    fn remedies_spell_flags_as_the_engine_command_does() {
        use kvindex_core::EngineKind::{Sglang, Vllm};
        use kvindex_engines::EngineFlag::{CachedTokens, Rendering};
        use kvindex_engines::EventAdvice::BindAll;
        assert!(ASK_FOR_CACHED_TOKENS.contains(&CachedTokens.advice(Vllm, BindAll)));
        assert!(ASK_FOR_CACHED_TOKENS.contains(&CachedTokens.advice(Sglang, BindAll)));
        for reason in ["no_render_route", "wrong_token_ids"] {
            assert!(remedy_without_match(reason).contains(&Rendering.advice(Vllm, BindAll)));
        }
    }

    /// Returns the counts of a fleet in which 30 % of the tokens were evicted `age` turnovers
    /// before their request. In one turnover, an engine stores as many blocks as its cache holds.
    fn with_evictions(age: f64) -> HitCounts {
        let mut counts = HitCounts {
            samples: 100.0,
            block_size: 16,
            routed_tokens: 1000.0,
            ..HitCounts::default()
        };
        counts.bins[Bin::AtChosen as usize] = 600.0;
        counts.bins[Bin::Evicted as usize] = 300.0;
        counts.bins[Bin::NeverSeen as usize] = 100.0;
        counts.curve.asked = 1000.0;
        counts.curve.best.today = 600.0;
        counts.curve.best.by_age.add(BlockAge::Cached(0.1), 600.0);
        counts.curve.best.by_age.add(BlockAge::Evicted(age), 300.0);
        counts.curve.mean = counts.curve.best.clone();
        counts
    }

    #[test]
    fn host_tier_is_advised_in_the_size_that_would_have_kept_the_prompts() {
        let remedy = |age| remedy_for_small_caches(&with_evictions(age), &[20_000, 25_000]);
        let soon = remedy(0.2).unwrap_or_default();
        assert!(
            soon.contains("2 times its present cache, or 800,000 tokens"),
            "{soon}"
        );
        assert!(soon.contains("105 GB"), "{soon}");
        assert_eq!(advised_host_tier_bytes(&soon), Some(105_000_000_000));
        assert_eq!(advised_host_tier_bytes(EVICTION_REMEDY), None);
        let position = |text| soon.find(text);
        assert!(position("host tier") < position("Add engines"));
        assert!(position("Add engines") < position("--admission"));
        let later = remedy(2.0).unwrap_or_default();
        assert!(later.contains("4 times"), "{later}");
        assert_eq!(advised_host_tier_bytes(&later), Some(210_000_000_000));
        assert_eq!(remedy(50.0), None);
    }

    fn causes(counts: &HitCounts) -> Vec<&'static str> {
        findings(counts).iter().map(|found| found.cause).collect()
    }

    #[test]
    fn evictions_behind_known_prefixes_are_named_only_if_events_show_them() {
        let mut counts = with_evictions(0.2);
        counts.requests.add(QueryScope::KnownPrefix, 1.0, 800.0);
        counts.engines.prompt = 1000;
        counts.engines.cached = 200;
        counts.computed.all = 800.0;
        counts.computed.blocks = 100;
        assert_eq!(causes(&counts), ["engines_differ"]);
        counts.computed.evicted = 700.0;
        assert_eq!(causes(&counts), ["engines_differ", "evicted"]);
        assert_eq!(needed_cache_factor(&counts), None);
    }

    #[test]
    fn loss_is_an_eviction_only_if_the_index_has_seen_one() {
        use v1::LossCause::{Evicted, Unexplained};
        // The gateway's cause for 400 lost tokens, and the tokens that engines computed after an
        // eviction.
        for (reported, evicted, shown) in [
            (Unexplained, 0.0, Unexplained),
            (Evicted, 0.0, Unexplained),
            (Evicted, 50.0, Unexplained),
            (Evicted, 350.0, Evicted),
        ] {
            let mut counts = with_evictions(50.0);
            counts.bins[Bin::Evicted as usize] = 0.0;
            counts.requests.add(QueryScope::KnownPrefix, 1.0, 700.0);
            counts.computed.all = 500.0;
            counts.computed.blocks = 100;
            counts.computed.evicted = evicted;
            let loss = v1::LostPrefix {
                cause: reported.into(),
                tokens: 400,
                ..Default::default()
            };
            counts.losses.add(&ReportedLoss::new(&loss, 400).unwrap());
            let losses = counts.supported_losses().ranked();
            assert_eq!((losses[0].cause(), losses[0].tokens), (shown, 400));
            assert_eq!(causes(&counts).contains(&"evicted"), shown == Evicted);
            assert_eq!(needed_cache_factor(&counts), None);
        }
    }

    #[test]
    fn streams_without_usage_get_their_own_remedy_and_never_a_hit_rate_of_zero() {
        let mut counts = HitCounts {
            routed_tokens: 1000.0,
            ..HitCounts::default()
        };
        counts.bins[Bin::Unknown as usize] = 1000.0;
        assert!(summary(&counts).ends_with(ASK_FOR_CACHED_TOKENS));
        counts.tokens_without_usage = 900.0;
        let text = summary(&counts);
        assert!(text.starts_with("The hit rate is unknown"), "{text}");
        assert!(text.ends_with(ASK_FOR_USAGE), "{text}");
    }

    #[test]
    fn mostly_new_text_may_be_documents_in_a_changing_order() {
        let mut counts = with_evictions(0.2);
        assert!(!summary(&counts).contains("RAG"));
        counts.bins[Bin::NeverSeen as usize] = 2000.0;
        assert!(summary(&counts).contains("(RAG) come in a changing order"));
    }

    #[test]
    fn evictions_beside_empty_caches_are_blamed_on_the_router() {
        let mut counts = HitCounts {
            samples: 100.0,
            block_size: 16,
            ..HitCounts::default()
        };
        counts.bins[Bin::Evicted as usize] = 1000.0;
        let causes = |blocks| {
            with_uneven_caches(findings(&counts), blocks)
                .iter()
                .map(|it| it.cause)
                .collect::<Vec<_>>()
        };
        assert_eq!(causes(&[900, 1000, 400]), ["evicted"]);
        assert_eq!(causes(&[900, 1000, 0]), ["uneven_caches"]);
    }
}
