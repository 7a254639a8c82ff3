//! Accounts for the tokens that an unlimited cache would compute, and decides which repeats were
//! lost to an edit.
//!
//! Text also repeats in healthy traffic: two agents read the same file, or two searches retrieve
//! the same document. So a repeat has a cause only in two patterns:
//!
//! ```text
//! a later turn    earlier: system  q1 a1 q2         The request continues its partner, but has
//!                 now:     system        q2 a2 q3   changed something before the partner's end.
//!
//! a template      earlier: 09:00  manual  q1        A short text differs at one place, and a much
//!                 now:     09:05  manual  q2        longer common text follows.
//! ```
//!
//! Two sets of documents can fit the second pattern by chance. It therefore counts only if most
//! repeats at that field of that application fit it. All other repeats are *unexplained*.

use kvindex_client::v1;
use kvindex_engines::{CauseText, Edit, PartKind, Section};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::Range;

use super::LoggedRequest;
use super::history::{PromptHistory, Reuse, STEP, hash};
use super::report::{ChangedField, RankedCause, RepeatExample, TokenAccount};
use crate::explain::changes::{self, ComparedRequest, FieldChange};

/// Shortest repeat that counts, in tokens. Shorter ones are often greetings or boilerplate.
const MIN_REPEAT_TOKENS: usize = 96;
/// Longest text between two repeats that does not separate them, such as a name in a template.
const MAX_GAP_TOKENS: usize = 16;
/// Tokens by which a template's changing texts may differ in length or position in any case.
const TEMPLATE_TOLERANCE: usize = 48;
/// Minimum number of requests that must fit a template, unless the log is shorter.
const MIN_TEMPLATE_VOTES: usize = 3;
/// Minimum share of the computed tokens for a cause. Smaller ones count as unexplained.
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
const SYSTEM_AND_TOOLS: CauseText = CauseText {
    event: "The system prompt and the tools changed",
    remedy: "Keep both the same in every turn, because either change breaks the prefix. Announce a new role or mode in a new message.",
};
const TOOLS_AND_SYSTEM_EVENT: &str = "The tools and the system prompt changed";

/// What the requests of one cause have in common.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct CauseKey {
    text: CauseText,
    change: ChangedField,
    /// The change of the tools, if `change` is in the system prompt.
    second_change: Option<ChangedField>,
}

/// Repeats of one kind.
#[derive(Debug, Clone, Copy, Default)]
struct Tally {
    requests: usize,
    tokens: usize,
    largest: LostText,
}

/// The tokens that a request computes although its partner had them.
#[derive(Debug, Clone, Copy, Default)]
struct LostText {
    tokens: usize,
    partner: usize,
    request: usize,
}

impl Tally {
    fn add(&mut self, loss: LostText) {
        self.merge(Self {
            requests: 1,
            tokens: loss.tokens,
            largest: loss,
        });
    }

    fn merge(&mut self, other: Self) {
        self.requests += other.requests;
        self.tokens += other.tokens;
        if other.largest.tokens > self.largest.tokens {
            self.largest = other.largest;
        }
    }
}

/// The repeats at one field of one application, by whether they fit the pattern of a template.
#[derive(Debug, Default)]
struct TemplateVotes {
    fitting: BTreeMap<CauseKey, Tally>,
    other_requests: usize,
}

/// The requests so far, and their repeats. A request is named by its position in the log.
pub(super) struct Analysis<'a> {
    requests: &'a [LoggedRequest],
    previous_turns: &'a [Option<usize>],
    /// For each request, the first one in its chain of partners. It stands for the application.
    ancestors: Vec<usize>,
    history: PromptHistory,
    causes: BTreeMap<CauseKey, Tally>,
    templates: BTreeMap<u64, TemplateVotes>,
    unexplained: Tally,
    /// The sums that need no later request.
    account: TokenAccount,
}

impl<'a> Analysis<'a> {
    pub(super) fn new(requests: &'a [LoggedRequest], previous_turns: &'a [Option<usize>]) -> Self {
        Self {
            requests,
            previous_turns,
            ancestors: (0..requests.len()).collect(),
            history: PromptHistory::default(),
            causes: BTreeMap::new(),
            templates: BTreeMap::new(),
            unexplained: Tally::default(),
            account: TokenAccount::default(),
        }
    }

    /// Adds the prompt of the next request. Its token ids must be in `token_ids_le`.
    pub(super) fn add(&mut self, request: usize, prompt: &v1::Prompt, block_size: usize) {
        let reuse = self.history.add(request, prompt);
        // An engine reuses whole blocks, and always computes the last token.
        let reusable =
            |prefix: usize| prefix.min(reuse.tokens.saturating_sub(1)) / block_size * block_size;
        self.account.requests += 1;
        self.account.tokens += reuse.tokens;
        self.account.reusable_tokens += reusable(reuse.prefix);
        self.account.rounding_tokens += reuse.unsalted_prefix - reusable(reuse.unsalted_prefix);

        let isolated = LostText {
            tokens: reusable(reuse.unsalted_prefix) - reusable(reuse.prefix),
            partner: reuse.unsalted_partner,
            request,
        };
        if isolated.tokens > 0 {
            let key = CauseKey::at(SALT, SALT_FIELD.into());
            self.causes.entry(key).or_default().add(isolated);
        }

        let explained = match self.previous_turns[request] {
            Some(partner) => self.compare_turns(partner, request, &reuse),
            None => self.vote_on_template(request, &reuse),
        };
        let unexplained = self.add_unexplained(request, &reuse, &explained);
        let after_prefix = reuse.tokens - reuse.unsalted_prefix;
        self.account.new_tokens += after_prefix - total_length(&explained) - unexplained;
    }

    fn fields(&self, request: usize) -> &'a ComparedRequest {
        &self.requests[request].fields
    }

    /// Records the text of the previous turn that a request computes again, and returns it.
    fn compare_turns(
        &mut self,
        partner: usize,
        request: usize,
        reuse: &Reuse,
    ) -> Vec<Range<usize>> {
        self.ancestors[request] = self.ancestors[partner];
        let moved = self
            .history
            .moved_text(partner, request, reuse.unsalted_prefix);
        let loss = LostText {
            tokens: total_length(&moved),
            partner,
            request,
        };
        if loss.tokens < MIN_REPEAT_TOKENS {
            return Vec::new();
        }
        let key = match Changes::between(self.fields(partner), self.fields(request)) {
            Some(changes) => changes.key(),
            None => CauseKey::at(CHAT_TEMPLATE, "messages[]".into()),
        };
        self.causes.entry(key).or_default().add(loss);
        moved
    }

    /// Records whether the request's first long repeat fits the pattern of a template. Returns the
    /// text that the template would explain.
    fn vote_on_template(&mut self, request: usize, reuse: &Reuse) -> Vec<Range<usize>> {
        let mut repeats = reuse.repeats.iter();
        let first_long = repeats.find(|repeat| repeat.tokens.len() >= MIN_REPEAT_TOKENS);
        // Reordered tools leave only short repeats, one for each tool.
        let Some(repeat) = first_long.or(reuse.repeats.first()) else {
            return Vec::new();
        };
        let partner = repeat.partner;
        if first_long.is_some() {
            self.ancestors[request] = self.ancestors[partner];
        }
        let common = self.history.common_prefix(partner, request);
        let Some((place, key)) = self.template_cause(partner, request, common) else {
            return Vec::new();
        };
        if first_long.is_none() && !key.has_reordered_tools() {
            return Vec::new();
        }
        let own_text = repeat.tokens.start.saturating_sub(common);
        let partners_text = repeat.partner_start.saturating_sub(common);
        let longer = own_text.max(partners_text);
        let is_short = 2 * longer <= repeat.tokens.len();
        let is_replacement = longer <= TEMPLATE_TOLERANCE + 4 * own_text.min(partners_text);
        let ends_the_prefix = reuse.unsalted_prefix <= common + TEMPLATE_TOLERANCE;

        let votes = self.templates.entry(place).or_default();
        let lost = if key.has_reordered_tools() {
            self.history
                .moved_text(partner, request, reuse.unsalted_prefix)
        } else if is_short && is_replacement && ends_the_prefix {
            vec![repeat.tokens.clone()]
        } else {
            votes.other_requests += 1;
            return Vec::new();
        };
        votes.fitting.entry(key).or_default().add(LostText {
            tokens: total_length(&lost),
            partner,
            request,
        });
        lost
    }

    /// Returns a hash of the application and field in which two requests differ, and the cause if
    /// that field is a template. `None` for two conversations that have gone different ways.
    fn template_cause(
        &self,
        partner: usize,
        request: usize,
        common: usize,
    ) -> Option<(u64, CauseKey)> {
        let now = self.fields(request);
        let earlier = self.fields(partner);
        if now.has_token_ids || earlier.has_token_ids {
            let start = common / STEP * STEP;
            let field = format!("tokens {start} to {}", start + STEP - 1);
            return Some((hash(start), CauseKey::at(CHANGING_TEXT_FIRST, field)));
        }
        let changes = Changes::between(earlier, now)?;
        let mut key = changes.key();
        let change = changes.first.part;
        if change.section == Section::Messages {
            let parts = now.parts.iter();
            let from_change = parts.skip_while(|part| Some(**part) != change.next);
            // Answers that both requests have are few-shot examples, unless tool results follow.
            let is_shared = |hash| earlier.parts.iter().any(|part| part.hash == hash);
            let mut from_answer = from_change.skip_while(|part| !part.kind.is_answer());
            if from_answer.any(|part| {
                part.kind == PartKind::Input || (part.kind.is_answer() && !is_shared(part.hash))
            }) {
                return None;
            }
            key.text = CHANGING_TEXT_FIRST;
        }
        // An application has its own system prompt. If that differs, its requests are partners.
        let system = now.parts.iter().find(|part| part.kind == PartKind::System);
        let application = match change.section {
            Section::Messages => system.map_or(0, |part| part.hash),
            _ if key.has_reordered_tools() => 0,
            _ => self.ancestors[request] as u64,
        };
        Some((hash((change.section as u8, application)), key))
    }

    /// Records a request's repeats outside `explained`, and returns their tokens. Repeats with
    /// a short gap count as one, also if they have different partners.
    fn add_unexplained(
        &mut self,
        request: usize,
        reuse: &Reuse,
        explained: &[Range<usize>],
    ) -> usize {
        let mut by_partner = BTreeMap::<usize, usize>::new();
        let repeats = &reuse.repeats;
        for adjacent in
            repeats.chunk_by(|one, next| next.tokens.start - one.tokens.end <= MAX_GAP_TOKENS)
        {
            let lengths = adjacent.iter().map(|repeat| {
                let tokens = repeat.tokens.len() - overlap(&repeat.tokens, explained);
                (repeat.partner, tokens)
            });
            if lengths.clone().map(|(_, tokens)| tokens).sum::<usize>() >= MIN_REPEAT_TOKENS {
                for (partner, tokens) in lengths {
                    *by_partner.entry(partner).or_default() += tokens;
                }
            }
        }
        for (&partner, &tokens) in &by_partner {
            self.unexplained.add(LostText {
                tokens,
                partner,
                request,
            });
        }
        by_partner.values().sum()
    }

    /// Ranks the causes.
    pub(super) fn finish(mut self) -> TokenAccount {
        let mut account = std::mem::take(&mut self.account);
        account.computed_tokens = account.tokens - account.reusable_tokens;
        let min_votes = MIN_TEMPLATE_VOTES.min(account.requests.saturating_sub(1));
        for votes in std::mem::take(&mut self.templates).into_values() {
            let fitting: usize = votes.fitting.values().map(|tally| tally.requests).sum();
            let is_template = fitting >= min_votes && fitting > votes.other_requests;
            for (key, tally) in votes.fitting {
                if is_template {
                    self.causes.entry(key).or_default().merge(tally);
                } else {
                    self.unexplained.merge(tally);
                }
            }
        }
        let mut causes: Vec<_> = std::mem::take(&mut self.causes).into_iter().collect();
        causes.sort_by_key(|(_, tally)| Reverse(tally.tokens));
        for (key, tally) in causes {
            if (tally.tokens as f64) < MIN_CAUSE_SHARE * account.computed_tokens as f64 {
                self.unexplained.merge(tally);
                continue;
            }
            // A salt may be a secret, so it gets no excerpt.
            let has_excerpt = account.causes.is_empty() && key.text != SALT;
            let mut cause = self.describe(key, tally);
            if has_excerpt {
                cause.excerpt = self.first_change(tally.largest);
            }
            account.lost_tokens += tally.tokens;
            account.causes.push(cause);
        }
        account.unexplained_tokens = self.unexplained.tokens;
        let largest = self.unexplained.largest;
        account.largest_unexplained = (largest.tokens > 0).then(|| RepeatExample {
            tokens: largest.tokens,
            lines: self.numbers(largest),
            first_difference: self.first_change(largest).map(|change| change.field),
        });
        account
    }

    fn describe(&self, key: CauseKey, tally: Tally) -> RankedCause {
        RankedCause {
            title: key.text.event,
            change: key.change,
            second_change: key.second_change,
            requests: tally.requests,
            tokens: tally.tokens,
            lines: self.numbers(tally.largest),
            example: [tally.largest.partner, tally.largest.request],
            remedy: key.text.remedy,
            excerpt: None,
        }
    }

    fn numbers(&self, loss: LostText) -> [u64; 2] {
        [loss.partner, loss.request].map(|position| self.requests[position].number)
    }

    fn first_change(&self, loss: LostText) -> Option<FieldChange> {
        let changes = Changes::between(self.fields(loss.partner), self.fields(loss.request))?;
        Some(changes.first)
    }
}

/// Rewrites a cause with two changes, for a chat template that prints the tools before the system
/// prompt. The two requests are the cause's example.
pub(super) fn put_tools_first(
    cause: &mut RankedCause,
    earlier: &ComparedRequest,
    now: &ComparedRequest,
) {
    cause.title = TOOLS_AND_SYSTEM_EVENT;
    if let Some(tools) = &mut cause.second_change {
        std::mem::swap(&mut cause.change, tools);
    }
    if cause.excerpt.is_some() {
        cause.excerpt = Changes::between(earlier, now).and_then(|changes| changes.tools);
    }
}

/// The changes that have ended the common prefix of two requests.
struct Changes {
    first: FieldChange,
    /// The change of the tools, if `first` is in the system prompt. Templates print the two in
    /// either order.
    tools: Option<FieldChange>,
}

impl Changes {
    /// Returns `None` if `now` only appends to `earlier`.
    fn between(earlier: &ComparedRequest, now: &ComparedRequest) -> Option<Self> {
        let mut changes = changes::between(earlier, now);
        // Salts are counted apart, and partners differ in `model` only by an alias.
        changes.retain(|change| !["model", SALT_FIELD].contains(&change.field.as_str()));
        // Not every engine prints settings and the billing line, so blame these last.
        changes.sort_by_key(|change| match change.part.section {
            _ if change.note.is_some() => 4,
            Section::System => 0,
            Section::Tools => 1,
            Section::Messages => 2,
            Section::Settings => 3,
        });
        let mut changes = changes.into_iter();
        Some(Self {
            first: changes.next()?,
            tools: changes.find(|change| change.part.section == Section::Tools),
        })
    }

    fn key(&self) -> CauseKey {
        CauseKey {
            text: match self.tools {
                Some(_) => SYSTEM_AND_TOOLS,
                None => self.first.part.section.change_text(),
            },
            change: without_positions(&self.first),
            second_change: self.tools.as_ref().map(without_positions),
        }
    }
}

impl CauseKey {
    /// Creates the key of a cause that no comparison of fields shows.
    fn at(text: CauseText, field: String) -> Self {
        Self {
            text,
            change: ChangedField {
                field,
                edit: Edit::Changed.name(),
            },
            second_change: None,
        }
    }

    fn has_reordered_tools(&self) -> bool {
        self.text == Section::Tools.change_text() && self.change.edit == Edit::Reordered.name()
    }
}

/// Returns a change without the positions in its field's path.
fn without_positions(change: &FieldChange) -> ChangedField {
    let segments = change
        .field
        .split('[')
        .map(|segment| segment.trim_start_matches(|c: char| c.is_ascii_digit()));
    ChangedField {
        field: segments.collect::<Vec<_>>().join("["),
        edit: change.edit,
    }
}

fn total_length(ranges: &[Range<usize>]) -> usize {
    ranges.iter().map(Range::len).sum()
}

/// Returns how much of `range` lies in `others`, which are sorted and disjoint.
fn overlap(range: &Range<usize>, others: &[Range<usize>]) -> usize {
    let first = others.partition_point(|other| other.end <= range.start);
    let touching = others[first..].iter();
    touching
        .take_while(|other| other.start < range.end)
        .map(|other| other.end.min(range.end) - other.start.max(range.start))
        .sum()
}
