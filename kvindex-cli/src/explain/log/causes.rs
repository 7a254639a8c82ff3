//! Decides which repeated text was lost to a client's edit, and groups the edits by cause.
//!
//! Text also repeats in healthy traffic: two agents read the same file, or two searches retrieve
//! the same document. So a repeat is a loss only in two patterns:
//!
//! ```text
//! a later turn    earlier: system  q1 a1 q2         The request answers its partner's last message,
//!                 now:     system        q2 a2 q3   but has changed something before it.
//!
//! a template      earlier: 09:00  manual  q1        A short text differs at one place, and a much
//!                 now:     09:05  manual  q2        longer common text follows.
//! ```
//!
//! Two sets of documents can fit the second pattern by chance. It therefore counts only if most
//! repeats at that field of that application fit it. The other repeats are *overlap*.

use foldhash::HashMap;
use kvindex_client::v1;
use kvindex_engines::{CauseText, Edit, PartKind, Section};
use std::cmp::Reverse;
use std::collections::BTreeMap;

use super::history::{PromptHistory, Reuse, STEP, hash};
use super::report::{RankedCause, Report};
use crate::explain::changes::{self, ComparedRequest, FieldChange};

/// Shortest repeat that counts, in tokens. Shorter ones are often greetings or boilerplate.
const MIN_LOST_TOKENS: usize = 96;
/// Error of a position, in tokens: prefixes are compared in steps, and passages begin at anchors.
const POSITION_ERROR: usize = 64;
/// Number of partners, by their share of the repeats, that may be a request's previous turn.
const MAX_PARTNERS: usize = 4;
/// Minimum number of requests that must fit a template, unless the log is shorter.
const MIN_TEMPLATE_VOTES: usize = 3;
/// Minimum share of all tokens for a cause to be listed.
const MIN_CAUSE_SHARE: f64 = 0.005;

const SALT_FIELD: &str = "cache_salt";
const SALT: CauseText = CauseText {
    event: "A salt separated equal prefixes",
    remedy: "This is the price of isolation. Use one cache_salt for all requests that may share their cache.",
};
const CHANGING_TEXT_FIRST: CauseText = CauseText {
    event: "Changing text came before shared text",
    remedy: "Put the shared text first, such as instructions and documents. Put the question, a timestamp or an id last.",
};
const CHAT_TEMPLATE: CauseText = CauseText {
    event: "The chat template rewrote earlier turns",
    remedy: "The client only appended. Some templates drop earlier reasoning or print the date; look for an option that keeps the history as it was.",
};

/// What the requests of one cause have in common.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct CauseKey {
    text: CauseText,
    field: String,
    edit: &'static str,
}

/// The requests of one cause.
#[derive(Debug, Clone, Copy, Default)]
struct CauseTally {
    requests: usize,
    tokens: usize,
    /// The largest loss, as an example.
    example: LostText,
}

#[derive(Debug, Clone, Copy, Default)]
struct LostText {
    tokens: usize,
    partner: usize,
    request: usize,
}

impl CauseTally {
    fn add(&mut self, loss: LostText) {
        self.merge(Self {
            requests: 1,
            tokens: loss.tokens,
            example: loss,
        });
    }

    fn merge(&mut self, other: Self) {
        self.requests += other.requests;
        self.tokens += other.tokens;
        if other.example.tokens > self.example.tokens {
            self.example = other.example;
        }
    }
}

/// The repeats at one field of one application, by whether they fit the pattern of a template.
#[derive(Debug, Default)]
struct TemplateVotes {
    fitting: BTreeMap<CauseKey, CauseTally>,
    other_requests: usize,
    /// All repeated tokens of both kinds of requests.
    tokens: usize,
}

struct LoggedRequest {
    line: u64,
    /// The first request in the chain of partners. It stands for the application.
    ancestor: usize,
    /// The request's fields; `None` for a line of token ids.
    fields: Option<ComparedRequest>,
}

/// The requests so far, and their losses.
#[derive(Default)]
pub(super) struct Analysis {
    history: PromptHistory,
    requests: Vec<LoggedRequest>,
    /// The latest request with each hash of its fields.
    by_hash: HashMap<u64, usize>,
    causes: BTreeMap<CauseKey, CauseTally>,
    templates: BTreeMap<u64, TemplateVotes>,
    tokens: usize,
    reusable_tokens: usize,
}

impl Analysis {
    /// Adds the next request of the log. Its token ids must be in `token_ids_le`.
    pub(super) fn add(
        &mut self,
        line: u64,
        prompt: &v1::Prompt,
        block_size: Option<usize>,
        fields: Option<ComparedRequest>,
    ) {
        let previous_turn = fields.as_ref().and_then(|fields| fields.previous_turn);
        let appends_to = previous_turn.and_then(|hash| self.by_hash.get(&hash).copied());
        let request = self.requests.len();
        self.by_hash
            .extend(fields.as_ref().map(|fields| (fields.hash, request)));
        let ancestor = appends_to.map_or(request, |partner| self.requests[partner].ancestor);
        self.requests.push(LoggedRequest {
            line,
            ancestor,
            fields,
        });

        let reuse = self.history.add(prompt);
        let block_size = block_size.unwrap_or(STEP);
        // An engine reuses whole blocks, and always computes the last token.
        let reusable =
            |prefix: usize| prefix.min(reuse.tokens.saturating_sub(1)) / block_size * block_size;
        self.tokens += reuse.tokens;
        self.reusable_tokens += reusable(reuse.prefix);

        let isolated = reusable(reuse.unsalted_prefix) - reusable(reuse.prefix);
        if isolated > 0 {
            let key = CauseKey {
                text: SALT,
                field: SALT_FIELD.into(),
                edit: Edit::Changed.name(),
            };
            let loss = LostText {
                tokens: isolated,
                partner: reuse.unsalted_partner,
                request,
            };
            self.causes.entry(key).or_default().add(loss);
        }

        let repeated = reuse.repeats.iter().map(|repeat| repeat.tokens.len()).sum();
        if let Some(partner) = appends_to {
            return self.check_chat_template(partner, request, &reuse);
        }
        if repeated < MIN_LOST_TOKENS {
            return;
        }
        let Some(partner) = self.previous_turn(request, &reuse) else {
            return self.vote_on_template(request, &reuse, repeated);
        };
        self.requests[request].ancestor = self.requests[partner].ancestor;
        if let Some(change) = self.first_change(partner, request) {
            let key = CauseKey::new(change.part.section.change_text(), &change);
            self.causes.entry(key).or_default().add(LostText {
                tokens: repeated,
                partner,
                request,
            });
        }
    }

    /// Records the text that a request has lost although it only appends to its partner.
    fn check_chat_template(&mut self, partner: usize, request: usize, reuse: &Reuse) {
        let moved = reuse.repeats.iter().filter(|repeat| {
            repeat.partner == partner && repeat.partner_start >= reuse.unsalted_prefix
        });
        let tokens = moved.map(|repeat| repeat.tokens.len()).sum();
        if tokens >= MIN_LOST_TOKENS {
            let key = CauseKey {
                text: CHAT_TEMPLATE,
                field: "messages[]".into(),
                edit: Edit::Changed.name(),
            };
            self.causes.entry(key).or_default().add(LostText {
                tokens,
                partner,
                request,
            });
        }
    }

    /// Returns the partner whose conversation the request continues.
    fn previous_turn(&self, request: usize, reuse: &Reuse) -> Option<usize> {
        let now = self.requests[request].fields.as_ref()?;
        let mut shares = BTreeMap::<usize, usize>::new();
        for repeat in &reuse.repeats {
            *shares.entry(repeat.partner).or_default() += repeat.tokens.len();
        }
        let mut partners: Vec<usize> = shares.keys().copied().collect();
        partners.sort_by_key(|partner| Reverse(shares[partner]));
        partners.into_iter().take(MAX_PARTNERS).find(|partner| {
            let earlier = self.requests[*partner].fields.as_ref();
            earlier.is_some_and(|earlier| answers(now, earlier))
        })
    }

    /// Records whether the request's first long repeat fits the pattern of a template.
    fn vote_on_template(&mut self, request: usize, reuse: &Reuse, repeated: usize) {
        let mut repeats = reuse.repeats.iter();
        let Some(repeat) = repeats.find(|repeat| repeat.tokens.len() >= MIN_LOST_TOKENS) else {
            return;
        };
        let partner = repeat.partner;
        self.requests[request].ancestor = self.requests[partner].ancestor;
        let common = self.history.common_prefix(partner, request);
        let Some((place, key)) = self.template_cause(partner, request, common) else {
            return;
        };
        let own_text = repeat.tokens.start.saturating_sub(common);
        let partners_text = repeat.partner_start.saturating_sub(common);
        let longer = own_text.max(partners_text);
        let is_short = 2 * longer <= repeat.tokens.len();
        let is_replacement = longer <= POSITION_ERROR + 4 * own_text.min(partners_text);
        let ends_the_prefix = reuse.unsalted_prefix <= common + POSITION_ERROR;
        let has_reordered_tools =
            key.text == Section::Tools.change_text() && key.edit == Edit::Reordered.name();

        let votes = self.templates.entry(place).or_default();
        votes.tokens += repeated;
        if (is_short && is_replacement && ends_the_prefix) || has_reordered_tools {
            let loss = LostText {
                tokens: repeat.tokens.len(),
                partner,
                request,
            };
            votes.fitting.entry(key).or_default().add(loss);
        } else {
            votes.other_requests += 1;
        }
    }

    /// Returns a hash of the application and field in which two requests differ, and the cause if
    /// that field is a template. `None` for two conversations that have gone different ways.
    fn template_cause(
        &self,
        partner: usize,
        request: usize,
        common: usize,
    ) -> Option<(u64, CauseKey)> {
        let by_position = || {
            let field = format!("tokens {common} to {}", common + STEP - 1);
            Some((
                hash(common),
                CauseKey {
                    text: CHANGING_TEXT_FIRST,
                    field,
                    edit: Edit::Changed.name(),
                },
            ))
        };
        let (Some(now), Some(earlier)) = (
            &self.requests[request].fields,
            &self.requests[partner].fields,
        ) else {
            return by_position();
        };
        let change = self.first_change(partner, request)?;
        if change.field.starts_with("prompt[") || change.field.starts_with("input_ids[") {
            return by_position();
        }
        let section = change.part.section;
        let mut text = section.change_text();
        if section == Section::Messages {
            let from_change = now
                .parts
                .iter()
                .skip_while(|part| Some(**part) != change.part.next);
            // Answers that both requests have are few-shot examples, unless tool results follow.
            let is_shared = |hash| earlier.parts.iter().any(|part| part.hash == hash);
            let mut from_answer = from_change.skip_while(|part| !part.kind.is_answer());
            if from_answer.any(|part| {
                part.kind == PartKind::Input || (part.kind.is_answer() && !is_shared(part.hash))
            }) {
                return None;
            }
            text = CHANGING_TEXT_FIRST;
        }
        // An application has its own system prompt. If that differs, its requests are partners.
        let system = now.parts.iter().find(|part| part.kind == PartKind::System);
        let application = match section {
            Section::Messages => system.map_or(0, |part| part.hash),
            _ => self.requests[request].ancestor as u64,
        };
        Some((
            hash((section as u8, application)),
            CauseKey::new(text, &change),
        ))
    }

    /// Returns the change that has ended the common prefix of two requests.
    fn first_change(&self, partner: usize, request: usize) -> Option<FieldChange> {
        let earlier = self.requests[partner].fields.as_ref()?;
        let now = self.requests[request].fields.as_ref()?;
        let mut changes = changes::between(earlier, now);
        // Salts are counted apart, and partners differ in `model` only by an alias.
        changes.retain(|change| !["model", SALT_FIELD].contains(&change.field.as_str()));
        // Not every engine prints settings and the billing line, so blame these last.
        changes
            .into_iter()
            .min_by_key(|change| change.part.section == Section::Settings || change.note.is_some())
    }

    /// Ranks the causes.
    pub(super) fn finish(mut self) -> Report {
        let mut overlap_tokens = 0;
        let min_votes = MIN_TEMPLATE_VOTES.min(self.requests.len().saturating_sub(1));
        for votes in std::mem::take(&mut self.templates).into_values() {
            let fitting: usize = votes.fitting.values().map(|tally| tally.requests).sum();
            if fitting < min_votes || fitting <= votes.other_requests {
                overlap_tokens += votes.tokens;
                continue;
            }
            for (key, tally) in votes.fitting {
                self.causes.entry(key).or_default().merge(tally);
            }
        }
        let mut ranked: Vec<_> = self.causes.iter().collect();
        ranked.retain(|(_, tally)| tally.tokens as f64 >= MIN_CAUSE_SHARE * self.tokens as f64);
        ranked.sort_by_key(|(_, tally)| Reverse(tally.tokens));
        let describe = |(rank, (key, tally)): (usize, (&CauseKey, &CauseTally))| {
            let LostText {
                partner, request, ..
            } = tally.example;
            // A salt may be a secret, so it gets no excerpt.
            let has_excerpt = rank == 0 && key.text != SALT;
            RankedCause {
                title: key.text.event,
                field: key.field.clone(),
                edit: key.edit,
                requests: tally.requests,
                tokens: tally.tokens,
                lines: [partner, request].map(|number| self.requests[number].line),
                remedy: key.text.remedy,
                excerpt: has_excerpt
                    .then(|| self.first_change(partner, request))
                    .flatten(),
            }
        };
        Report {
            requests: self.requests.len(),
            tokens: self.tokens,
            reusable_tokens: self.reusable_tokens,
            lost_tokens: self.causes.values().map(|tally| tally.tokens).sum(),
            overlap_tokens,
            causes: ranked.into_iter().enumerate().map(describe).collect(),
            ..Report::default()
        }
    }
}

impl CauseKey {
    /// Creates the key of a change, without the positions in its field's path.
    fn new(text: CauseText, change: &FieldChange) -> Self {
        let segments = change
            .field
            .split('[')
            .map(|segment| segment.trim_start_matches(|c: char| c.is_ascii_digit()));
        let field = segments.collect::<Vec<_>>().join("[");
        Self {
            text,
            field,
            edit: change.edit,
        }
    }
}

/// Returns true if `now` contains an answer to the latest input of `earlier`. That input may be
/// followed by one more message, which some clients replace in every turn.
fn answers(now: &ComparedRequest, earlier: &ComparedRequest) -> bool {
    let Some(last_answer) = now.parts.iter().rposition(|part| part.kind.is_answer()) else {
        return false;
    };
    let latest = earlier.parts.iter().rev().take(2);
    let mut inputs =
        latest.take_while(|part| matches!(part.kind, PartKind::User | PartKind::Input));
    inputs.any(|input| {
        now.parts[..last_answer]
            .iter()
            .any(|part| part.hash == input.hash)
    })
}
