//! Describes the losses of conversation turns in text, as far as the node's evidence supports them.

use kvindex_engines::{CauseText, Section};
use kvindex_proto::v1::{self, LossCause};
use std::cmp::Reverse;

use super::advice::{DETOUR_REMEDY, EVICTION_REMEDY, FAILED_PULL_REMEDY, HitFinding, ROUTED_PAST};
use super::counts::{Bin, HitCounts};
use super::losses::{CauseSum, Losses, SourceSum, is_change};
use super::rate::HitRate;

/// Maximum number of sources per cause in an answer.
const SHOWN_SOURCES: usize = 5;
/// Minimum share of the prompt tokens that one kind of request change must cost to be reported as a
/// finding. At a hit rate of 90 %, this is a fifth of the computed tokens.
const MIN_FINDING_SHARE: f64 = 0.02;

fn cause_text(cause: LossCause) -> CauseText {
    match cause {
        LossCause::ToolsChanged => Section::Tools.change_text(),
        LossCause::SystemChanged => Section::System.change_text(),
        LossCause::MessageChanged => Section::Messages.change_text(),
        LossCause::SettingChanged => Section::Settings.change_text(),
        LossCause::Evicted => CauseText {
            event: "The previous turn was no longer cached",
            remedy: EVICTION_REMEDY,
        },
        LossCause::Detour => CauseText {
            event: "The scheduler chose another engine",
            remedy: DETOUR_REMEDY,
        },
        LossCause::EngineUnavailable => CauseText {
            event: "The previous engine could not serve",
            remedy: "It had failed or left, or the prompt had become too long for it. See `kvindex workers`. \
                     If you drain an engine before you stop it, vLLM engines with a peer tier pull its conversations.",
        },
        LossCause::PullFailed => CauseText {
            event: "The pull of the previous turn failed",
            remedy: FAILED_PULL_REMEDY,
        },
        LossCause::Unexplained | LossCause::Unspecified => CauseText {
            event: "The cause is unknown",
            remedy: "The engine may have evicted a part of the prompt, or the chat template may rewrite earlier \
                     turns. To check, save two successive requests, and run \
                     `kvindex explain --request NEW --previous OLD`.",
        },
    }
}

impl CauseSum {
    fn message(&self, cause: LossCause) -> v1::CacheLoss {
        let text = cause_text(cause);
        let mut sources: Vec<_> = self.sources.iter().map(SourceSum::message).collect();
        // A source with neither a part nor a client would only repeat the cause.
        sources.retain(|source| !source.part.is_empty() || !source.client.is_empty());
        sources.sort_by_key(|source| Reverse(source.tokens));
        sources.truncate(SHOWN_SOURCES);
        v1::CacheLoss {
            cause: cause.into(),
            requests: self.sum.requests,
            tokens: self.sum.tokens,
            estimated_tokens: self.sum.estimated_tokens,
            message: format!(
                "{} in {}: {}.",
                text.event,
                self.sum.requests_text(),
                self.sum.tokens_text()
            ),
            remedy: text.remedy.to_owned(),
            title: text.event.to_owned(),
            sources,
        }
    }
}

impl HitCounts {
    /// Returns the losses as far as the node's own evidence supports them. Estimates rest on the
    /// index's matches, so they are omitted if the engines' counters contradict those.
    pub fn supported_losses(&self) -> Losses {
        let mut losses = self.losses.clone();
        if HitRate::from_counts(self).is_disputed {
            losses.remove_estimates();
        }
        let in_queries = self.tokens(Bin::Evicted) + self.tokens(Bin::Cleared);
        losses.confirm_evictions(self.computed.evicted.max(in_queries as f64));
        losses
    }
}

impl Losses {
    /// Returns the causes, largest first. Skips unknown causes, which come from a later version of
    /// kvindex.
    pub fn ranked(&self) -> Vec<v1::CacheLoss> {
        let mut ranked = Vec::new();
        for (number, sum) in &self.0 {
            if let Ok(cause) = LossCause::try_from(*number) {
                ranked.push(sum.message(cause));
            }
        }
        ranked.sort_by_key(|loss| Reverse(loss.tokens));
        ranked
    }

    /// Returns the names of the findings that would repeat one of these losses, with the same
    /// remedy.
    pub fn repeated_findings(&self) -> Vec<&'static str> {
        let numbers = self.0.keys();
        let causes = numbers.filter_map(|number| LossCause::try_from(*number).ok());
        let finding = |cause: LossCause| match cause {
            LossCause::Evicted => Some(Bin::Evicted.name()),
            LossCause::Detour => Some(ROUTED_PAST),
            LossCause::PullFailed => Some(Bin::PullFailed.name()),
            _ => is_change(cause).then_some(cause.name()),
        };
        causes.filter_map(finding).collect()
    }

    /// Returns a finding for each kind of request change that cost a significant share of
    /// `prompt_tokens`.
    pub(super) fn findings(&self, prompt_tokens: u64) -> Vec<HitFinding> {
        let mut findings = Vec::new();
        for loss in self.ranked() {
            let cause = loss.cause();
            if !is_change(cause) || (loss.tokens as f64) < MIN_FINDING_SHARE * prompt_tokens as f64
            {
                continue;
            }
            let message = match loss.sources.first() {
                Some(largest) => format!(
                    "{} The largest part of that: {}.",
                    loss.message, largest.message
                ),
                None => loss.message,
            };
            findings.push(HitFinding {
                cause: cause.name(),
                is_alarm: false,
                message,
                remedy: cause_text(cause).remedy,
            });
        }
        findings
    }
}

#[cfg(test)]
mod tests {
    use super::super::advice::findings;
    use super::*;
    use crate::losses::{MAX_SOURCES, ReportedLoss};
    use kvindex_proto::v1::PartEdit;

    fn changed_tool(client: &str, tokens: u64) -> v1::LostPrefix {
        v1::LostPrefix {
            cause: LossCause::ToolsChanged.into(),
            part: "tools[6]".into(),
            edit: PartEdit::Changed.into(),
            client: client.into(),
            tokens,
            estimated: false,
        }
    }

    fn evicted(tokens: u64) -> v1::LostPrefix {
        v1::LostPrefix {
            cause: LossCause::Evicted.into(),
            tokens,
            ..v1::LostPrefix::default()
        }
    }

    fn losses(reports: impl IntoIterator<Item = v1::LostPrefix>) -> Losses {
        let mut losses = Losses::default();
        for report in reports {
            losses.add(&ReportedLoss::new(&report, 1 << 20).unwrap());
        }
        losses
    }

    #[test]
    fn causes_of_all_nodes_are_ranked_by_tokens() {
        let mut all = losses([evicted(20_000), changed_tool("opencode", 18_000)]);
        all.merge(&losses([changed_tool("opencode", 18_000)]));
        let ranked = all.ranked();
        assert_eq!(
            ranked[0].message,
            "The tools changed in 2 requests: 36,000 tokens computed again."
        );
        assert_eq!(
            ranked[0].sources[0].message,
            "`tools[6]` changed in 2 requests of opencode: 36,000 tokens computed again"
        );
        assert_eq!(ranked[0].title, "The tools changed");
        assert_eq!(ranked[1].cause(), LossCause::Evicted);
        let mut repeated = all.repeated_findings();
        repeated.sort_unstable();
        assert_eq!(repeated, ["evicted", "tools_changed"]);
        assert_eq!(all.findings(1_000_000).len(), 1);
        assert!(all.findings(10_000_000).is_empty());
    }

    #[test]
    fn estimate_is_marked() {
        let mut estimate = changed_tool("a", 1005);
        estimate.estimated = true;
        let loss = losses([estimate, changed_tool("a", 1000)])
            .ranked()
            .remove(0);
        assert_eq!(loss.estimated_tokens, 1005);
        assert!(loss.message.contains("about 2,005"), "{}", loss.message);
        assert!(loss.sources[0].message.contains("estimate"));
    }

    #[test]
    fn estimates_are_left_out_while_the_engines_contradict_the_matches() {
        let estimated = |report| v1::LostPrefix {
            estimated: true,
            ..report
        };
        let all = losses([
            estimated(evicted(9000)),
            estimated(changed_tool("a", 5000)),
            changed_tool("b", 1000),
        ]);
        let mut counts = HitCounts {
            routed_tokens: 20_000.0,
            losses: all.clone(),
            ..HitCounts::default()
        };
        counts.bins[Bin::AtChosen as usize] = 11_000.0;
        counts.bins[Bin::Evicted as usize] = 9000.0;
        assert_eq!(counts.supported_losses(), all);
        counts.engines.prompt = 20_000;
        assert_eq!(counts.supported_losses(), losses([changed_tool("b", 1000)]));
    }

    #[test]
    fn bin_and_loss_of_one_cause_have_one_remedy_and_are_shown_once() {
        for (bin, cause) in [
            (Bin::Evicted, LossCause::Evicted),
            (Bin::Elsewhere, LossCause::Detour),
        ] {
            let mut report = evicted(500);
            report.set_cause(cause);
            let mut counts = HitCounts {
                samples: 100.0,
                block_size: 16,
                losses: losses([report]),
                ..HitCounts::default()
            };
            counts.bins[bin as usize] = 1000.0;
            let finding = findings(&counts).remove(0);
            assert_eq!(finding.remedy, counts.losses.ranked()[0].remedy);
            assert_eq!(counts.losses.repeated_findings(), [finding.cause]);
        }
    }

    #[test]
    fn flood_of_names_hides_no_large_source_and_changes_no_sum() {
        // Many one-off client names flood the list, and each of their requests loses more tokens
        // than a request of the real client.
        let round = |number| {
            [
                changed_tool(&format!("flood{number}"), 300),
                changed_tool("real", 200),
            ]
        };
        let period = losses((0..1000).flat_map(round));
        let mut all = period.clone();
        all.merge(&period);
        assert!(
            all.0
                .values()
                .all(|cause| cause.sources.len() <= MAX_SOURCES)
        );
        let loss = all.ranked().remove(0);
        assert_eq!(loss.tokens, 1_000_000);
        assert_eq!(loss.sources[0].client, "real");
        assert_eq!(loss.sources[0].tokens, 400_000);
    }

    #[test]
    fn report_has_only_known_words_and_a_bounded_count() {
        let field = |change: fn(&mut v1::LostPrefix)| {
            let mut report = changed_tool("a", 1);
            change(&mut report);
            ReportedLoss::new(&report, 1).unwrap_err().field
        };
        assert_eq!(field(|report| report.cause = 0), "cause");
        assert_eq!(field(|report| report.cause = 99), "cause");
        assert_eq!(field(|report| report.edit = 0), "edit");
        assert_eq!(field(|report| report.part = "tools.secret".into()), "part");
        assert_eq!(field(|report| report.client = "<b>".into()), "client");
        assert_eq!(losses([evicted(u64::MAX)]).ranked()[0].tokens, 1 << 20);
    }
}
