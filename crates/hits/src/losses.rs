//! Sums the cached tokens that conversation turns lost, by cause.
//!
//! Pickers and routers detect each loss and its cause, because only they see the requests. The
//! total for each cause is exact. A *source* is a combination of changed request part and client
//! name. Clients choose their names freely, so the number of sources is unbounded, and each cause
//! keeps only its largest ones.

use kvindex_engines::{ClientName, PartPath};
use kvindex_proto::v1::{self, LossCause, PartEdit};
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

/// Maximum number of sources per cause and period: about 1 KB. More are kept than shown, so that
/// smaller sources can still move up.
pub(super) const MAX_SOURCES: usize = 8;

/// A validated report of one request's lost prefix.
#[derive(Debug, Clone)]
pub struct ReportedLoss {
    cause: LossCause,
    source: SourceName,
    sum: LossSum,
}

/// The field of a report that is not valid, and the rule that it breaks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InvalidLoss {
    pub field: &'static str,
    pub rule: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct SourceName {
    /// Path of the request part that changed; empty if the request did not change.
    part: String,
    /// Numeric value of a [`PartEdit`].
    edit: i32,
    client: String,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LossSum {
    pub(super) requests: u64,
    pub(super) tokens: u64,
    pub(super) estimated_requests: u64,
    pub(super) estimated_tokens: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SourceSum {
    name: SourceName,
    sum: LossSum,
    /// When the list is full, a new source replaces the smallest one and inherits its tokens here.
    /// Used only to choose the next source to replace.
    inherited_tokens: u64,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct CauseSum {
    pub(super) sum: LossSum,
    pub(super) sources: Vec<SourceSum>,
}

/// The losses of a period, keyed by the numeric value of their [`LossCause`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Losses(pub(super) BTreeMap<i32, CauseSum>);

/// Returns true if the cause is a change of the request, which its client can avoid.
pub(super) fn is_change(cause: LossCause) -> bool {
    matches!(
        cause,
        LossCause::ToolsChanged
            | LossCause::SystemChanged
            | LossCause::MessageChanged
            | LossCause::SettingChanged
    )
}

/// Formats a number with thousands separators, such as `36,000`.
pub(super) fn with_commas(number: u64) -> String {
    match number / 1000 {
        0 => number.to_string(),
        thousands => format!("{},{:03}", with_commas(thousands), number % 1000),
    }
}

impl ReportedLoss {
    /// Validates a report, and caps its lost tokens at `max_tokens`.
    pub fn new(report: &v1::LostPrefix, max_tokens: u64) -> Result<Self, InvalidLoss> {
        let invalid = |field, rule| InvalidLoss { field, rule };
        let cause =
            LossCause::checked(report.cause).map_err(|rule| invalid("cause", rule.to_string()))?;
        if cause == LossCause::Unspecified {
            return Err(invalid("cause", "is required".to_owned()));
        }
        let edit =
            PartEdit::checked(report.edit).map_err(|rule| invalid("edit", rule.to_string()))?;
        if is_change(cause) == (edit == PartEdit::Unspecified) {
            return Err(invalid(
                "edit",
                "must be set if the request has changed, and only then".to_owned(),
            ));
        }
        let part = if is_change(cause) {
            let path = report.part.parse::<PartPath>();
            path.map_err(|rule| invalid("part", rule.to_owned()))?
                .to_string()
        } else {
            String::new()
        };
        let client = report
            .client
            .parse::<ClientName>()
            .map_err(|rule| invalid("client", rule.to_string()))?;
        let tokens = report.tokens.min(max_tokens);
        Ok(Self {
            cause,
            source: SourceName {
                part,
                edit: edit.into(),
                client: client.as_str().to_owned(),
            },
            sum: LossSum {
                requests: 1,
                tokens,
                estimated_requests: report.estimated.into(),
                estimated_tokens: if report.estimated { tokens } else { 0 },
            },
        })
    }
}

impl LossSum {
    fn add(&mut self, other: Self) {
        self.requests = self.requests.saturating_add(other.requests);
        self.tokens = self.tokens.saturating_add(other.tokens);
        self.estimated_tokens = self.estimated_tokens.saturating_add(other.estimated_tokens);
        self.estimated_requests = self
            .estimated_requests
            .saturating_add(other.estimated_requests);
    }

    pub(super) fn remove_estimates(&mut self) {
        *self = Self {
            requests: self.requests.saturating_sub(self.estimated_requests),
            tokens: self.tokens.saturating_sub(self.estimated_tokens),
            ..Self::default()
        };
    }

    pub(super) fn requests_text(self) -> String {
        let noun = if self.requests == 1 {
            "request"
        } else {
            "requests"
        };
        format!("{} {noun}", with_commas(self.requests))
    }

    pub(super) fn tokens_text(self) -> String {
        let tokens = with_commas(self.tokens);
        if self.estimated_tokens > 0 {
            format!("about {tokens} tokens computed again (an estimate)")
        } else {
            format!("{tokens} tokens computed again")
        }
    }
}

impl SourceSum {
    fn rank(&self) -> u64 {
        self.sum.tokens.saturating_add(self.inherited_tokens)
    }

    pub(super) fn message(&self) -> v1::LossSource {
        let SourceName { part, edit, client } = self.name.clone();
        let mut subject = self.sum.requests_text();
        if !client.is_empty() {
            subject = format!("{subject} of {client}");
        }
        if !part.is_empty() {
            let verb = match PartEdit::try_from(edit) {
                Ok(PartEdit::Added) => "was added",
                Ok(PartEdit::Removed) => "was removed",
                Ok(PartEdit::Reordered) => "was reordered",
                _ => "changed",
            };
            subject = format!("`{part}` {verb} in {subject}");
        }
        v1::LossSource {
            part,
            edit,
            client,
            requests: self.sum.requests,
            tokens: self.sum.tokens,
            estimated_tokens: self.sum.estimated_tokens,
            message: format!("{subject}: {}", self.sum.tokens_text()),
        }
    }
}

impl CauseSum {
    /// Counts a request of a source. A source with more than an eighth of the cause's tokens is
    /// always kept, whatever the order. Source: Space-Saving (Metwally et al., ICDT 2005).
    fn add_to_source(&mut self, name: &SourceName, sum: LossSum) {
        if let Some(known) = self.sources.iter_mut().find(|known| known.name == *name) {
            known.sum.add(sum);
            return;
        }
        let mut inherited_tokens = 0;
        if self.sources.len() >= MAX_SOURCES {
            self.sources.sort_by_key(|source| Reverse(source.rank()));
            inherited_tokens = self.sources.pop().map_or(0, |smallest| smallest.rank());
        }
        self.sources.push(SourceSum {
            name: name.clone(),
            sum,
            inherited_tokens,
        });
    }

    fn merge(&mut self, other: &Self) {
        self.sum.add(other.sum);
        for source in &other.sources {
            match self
                .sources
                .iter()
                .position(|known| known.name == source.name)
            {
                Some(position) => self.sources[position].sum.add(source.sum),
                None => self.sources.push(source.clone()),
            }
        }
        self.sources
            .sort_by_key(|source| Reverse(source.sum.tokens));
        self.sources.truncate(MAX_SOURCES);
    }
}

impl Losses {
    pub(super) fn add(&mut self, loss: &ReportedLoss) {
        let cause = self.0.entry(loss.cause.into()).or_default();
        cause.sum.add(loss.sum);
        cause.add_to_source(&loss.source, loss.sum);
    }

    pub(super) fn merge(&mut self, other: &Self) {
        for (cause, sum) in &other.0 {
            self.0.entry(*cause).or_default().merge(sum);
        }
    }

    pub(super) fn remove_estimates(&mut self) {
        for cause in self.0.values_mut() {
            cause.sum.remove_estimates();
            for source in &mut cause.sources {
                source.sum.remove_estimates();
            }
            cause.sources.retain(|source| source.sum.requests > 0);
        }
        self.0.retain(|_, cause| cause.sum.requests > 0);
    }

    /// Counts the evictions as unexplained unless `seen_tokens` confirm half of them. A gateway sees
    /// only that a prompt is absent, which it also is if the chat template has rewritten it.
    pub(super) fn confirm_evictions(&mut self, seen_tokens: f64) {
        if let Entry::Occupied(evicted) = self.0.entry(LossCause::Evicted.into())
            && 2.0 * seen_tokens < evicted.get().sum.tokens as f64
        {
            let unconfirmed = evicted.remove();
            let unexplained = self.0.entry(LossCause::Unexplained.into()).or_default();
            unexplained.merge(&unconfirmed);
        }
    }
}
