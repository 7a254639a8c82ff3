//! Accounts for the tokens that an unlimited cache would compute, and decides which repeats were
//! lost to an edit.
//!
//! Text also repeats in healthy traffic: two agents read the same file, or two searches retrieve
//! the same document. So a repeat has a cause only in three patterns:
//!
//! ```text
//! a later turn    earlier: system  q1 a1 q2         The request continues its partner, but has
//!                 now:     system        q2 a2 q3   changed something before the partner's end.
//!
//! fixed text      earlier: review 1  format         Nearly all first turns of an application have
//!                 now:     review 2  format         a text, whatever its length (`fixed_text.rs`).
//!
//! a template      earlier: q1  manual               A short text differs at one place, and a much
//!                 now:     q2  manual               longer one follows, which others may lack.
//! ```
//!
//! Two sets of documents can fit the third pattern by chance. It therefore counts only if most
//! repeats at that field of that application fit it. If a turn has kept its whole previous turn, no
//! edit has caused its repeats, and they are new text. All other repeats are *unexplained*.

use kvindex_client::v1;
use kvindex_engines::{CauseText, Edit, PartKind, Section};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::Range;

use super::LoggedRequest;
use super::coverage::PlacePair;
use super::fixed_text::{self, FirstTurn, FixedText};
use super::history::{PromptHistory, RepeatedText, STEP, hash};
use super::report::{
    ChangedField, LARGE_SHARE, PromptQuote, QuoteKind, RankedCause, RepeatExample, TokenAccount,
    ratio,
};
use super::turns::{Turn, extends_last_text};
use crate::explain::changes::{self, ComparedRequest, FieldChange};

/// Shortest repeat that counts, in tokens. Shorter ones are often greetings or boilerplate.
const MIN_REPEAT_TOKENS: usize = 96;
/// Longest text between two repeats that does not separate them, such as a name in a template.
const MAX_GAP_TOKENS: usize = 16;
/// Tokens at the end of a prompt that the next turn need not keep. They start the answer there.
const ANSWER_START_TOKENS: usize = 16;
/// Tokens by which a template's changing texts may differ in length or position in any case.
const TEMPLATE_TOLERANCE: usize = 48;
/// Minimum number of requests that must fit a template, unless the log is shorter.
const MIN_TEMPLATE_VOTES: usize = 3;
/// Minimum share of the computed tokens for a cause. Smaller ones count as unexplained.
const MIN_CAUSE_SHARE: f64 = 0.005;
/// Number of causes that get an excerpt, and its length in tokens.
const CAUSES_WITH_EXCERPT: usize = 3;
const QUOTED_TOKENS: usize = 64;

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
    remedy: "The client only appended. Some templates drop earlier reasoning, print the date, or move a later system message to the top. `kvindex explain --request NEW --previous OLD` shows the place. Look for an option that keeps the history as it was.",
};
const SYSTEM_AND_TOOLS: CauseText = CauseText {
    event: "The system prompt and the tools changed",
    remedy: "Keep both the same in every turn, because either change breaks the prefix. Announce a new role or mode in a new user message.",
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
    saving: usize,
    largest: LostText,
}

/// The tokens that a request computes although its partner had them.
#[derive(Debug, Clone, Copy, Default)]
struct LostText {
    tokens: usize,
    partner: usize,
    request: usize,
    /// The tokens that it would reuse if that text followed its prefix.
    saving: usize,
    /// The position and the length of the text that a quote shows.
    quote_start: usize,
    quote_length: usize,
}

impl LostText {
    /// Creates the loss of these ranges, and quotes the longest.
    fn new(partner: usize, request: usize, ranges: &[Range<usize>]) -> Self {
        let longest = ranges.iter().max_by_key(|range| range.len());
        let quoted = longest.cloned().unwrap_or_default();
        Self {
            tokens: total_length(ranges),
            partner,
            request,
            saving: 0,
            quote_start: quoted.start,
            quote_length: quoted.len(),
        }
    }

    fn quote(self, kind: QuoteKind) -> PromptQuote {
        PromptQuote {
            kind,
            request: self.request,
            tokens: self.quote_start..self.quote_start + self.quote_length.min(QUOTED_TOKENS),
            text: None,
        }
    }
}

/// The text of a request that a cause explains.
#[derive(Debug, Clone)]
struct Blame {
    key: CauseKey,
    partner: usize,
    /// Sorted and disjoint.
    ranges: Vec<Range<usize>>,
}

/// What a request computes behind its prefix. Its causes are known only at the log's end.
#[derive(Debug)]
struct ComputedText {
    /// The tokens behind the known prefix, if salts are ignored.
    tokens: Range<usize>,
    /// The repeats that may follow an edit.
    repeats: Vec<RepeatedText>,
    /// The text that many first turns have, with a partner. It counts whatever its length.
    frequent: Vec<(usize, Range<usize>)>,
    /// Whether the prompt only appends to an earlier one.
    only_appends: bool,
    block_size: usize,
    blame: Option<Blame>,
    /// The key in `Analysis::templates`, if `blame` depends on that vote.
    template: Option<u64>,
}

impl Tally {
    fn add(&mut self, loss: LostText) {
        self.merge(Self {
            requests: 1,
            tokens: loss.tokens,
            saving: loss.saving,
            largest: loss,
        });
    }

    fn merge(&mut self, other: Self) {
        self.requests += other.requests;
        self.tokens += other.tokens;
        self.saving += other.saving;
        if other.largest.tokens > self.largest.tokens {
            self.largest = other.largest;
        }
    }
}

/// The repeats at one field of one application, by whether they fit the pattern of a template.
#[derive(Debug, Default)]
struct TemplateVotes {
    fitting: usize,
    others: usize,
}

/// The requests so far, and their repeats. A request is named by its position in the log.
pub(super) struct Analysis<'a> {
    requests: &'a [LoggedRequest],
    turns: &'a [Turn],
    /// For each request, the first one in its chain of partners. It stands for the application.
    ancestors: Vec<usize>,
    history: PromptHistory,
    /// The text of each request that was tokenized.
    computed: BTreeMap<usize, ComputedText>,
    causes: BTreeMap<CauseKey, Tally>,
    templates: BTreeMap<u64, TemplateVotes>,
    unexplained: Tally,
    /// The sums that need no later request.
    account: TokenAccount,
}

impl<'a> Analysis<'a> {
    pub(super) fn new(requests: &'a [LoggedRequest], turns: &'a [Turn]) -> Self {
        Self {
            requests,
            turns,
            ancestors: (0..requests.len()).collect(),
            history: PromptHistory::default(),
            computed: BTreeMap::new(),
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
            ..LostText::default()
        };
        if isolated.tokens > 0 {
            let key = CauseKey::at(SALT, SALT_FIELD.into());
            self.causes.entry(key).or_default().add(isolated);
        }

        let mut text = ComputedText {
            tokens: reuse.unsalted_prefix..reuse.tokens,
            repeats: reuse.repeats,
            frequent: Vec::new(),
            only_appends: self.only_appends(request, reuse.unsalted_prefix, reuse.unsalted_partner),
            block_size,
            blame: None,
            template: None,
        };
        if let Some(previous) = self.turns[request].previous() {
            self.ancestors[request] = self.ancestors[previous];
        }
        match self.turns[request].previous() {
            _ if text.only_appends => text.repeats = Vec::new(),
            Some(partner) => self.compare_turns(partner, request, &mut text),
            None => self.vote_on_template(request, &mut text),
        }
        self.computed.insert(request, text);
    }

    fn fields(&self, request: usize) -> &'a ComparedRequest {
        &self.requests[request].fields
    }

    /// Returns true if a request's prefix covers its whole previous turn. Without one, that may be
    /// `partner`, which had the prefix first: some agents keep all their steps in one text.
    fn only_appends(&self, request: usize, prefix: usize, partner: usize) -> bool {
        let covers = |earlier: usize| {
            let text = self.computed.get(&earlier);
            text.is_some_and(|text| prefix + ANSWER_START_TOKENS >= text.tokens.end)
        };
        match self.turns[request].previous() {
            Some(previous) => covers(previous),
            None => {
                covers(partner) && extends_last_text(self.fields(partner), self.fields(request))
            }
        }
    }

    /// Blames the text of the previous turn that a request computes again.
    fn compare_turns(&mut self, partner: usize, request: usize, text: &mut ComputedText) {
        let ranges = self.history.moved_text(partner, request, text.tokens.start);
        if total_length(&ranges) < MIN_REPEAT_TOKENS {
            return;
        }
        let key = match Changes::between(self.fields(partner), self.fields(request)) {
            Some(changes) => changes.key(),
            None => CauseKey::at(CHAT_TEMPLATE, "messages[]".into()),
        };
        text.blame = Some(Blame {
            key,
            partner,
            ranges,
        });
    }

    /// Records whether the request's first long repeat fits the pattern of a template, and blames
    /// the text that the template would explain.
    fn vote_on_template(&mut self, request: usize, text: &mut ComputedText) {
        let prefix = text.tokens.start;
        let mut repeats = text.repeats.iter();
        let first_long = repeats.find(|repeat| repeat.tokens.len() >= MIN_REPEAT_TOKENS);
        // Reordered tools leave only short repeats, one for each tool.
        let Some(repeat) = first_long.or(text.repeats.first()) else {
            return;
        };
        let partner = repeat.partner;
        if first_long.is_some() {
            self.ancestors[request] = self.ancestors[partner];
        }
        let common = self.history.common_prefix(partner, request);
        let Some((place, key)) = self.template_cause(partner, request, common) else {
            return;
        };
        if first_long.is_none() && !key.has_reordered_tools() {
            return;
        }
        let own_text = repeat.tokens.start.saturating_sub(common);
        let partners_text = repeat.partner_start.saturating_sub(common);
        let longer = own_text.max(partners_text);
        let is_short = 2 * longer <= repeat.tokens.len();
        let is_replacement = longer <= TEMPLATE_TOLERANCE + 4 * own_text.min(partners_text);
        let ends_the_prefix = prefix <= common + TEMPLATE_TOLERANCE;

        let votes = self.templates.entry(place).or_default();
        let ranges = if key.has_reordered_tools() {
            self.history.moved_text(partner, request, prefix)
        } else if is_short && is_replacement && ends_the_prefix {
            vec![repeat.tokens.clone()]
        } else {
            votes.others += 1;
            return;
        };
        votes.fitting += 1;
        text.template = Some(place);
        text.blame = Some(Blame {
            key,
            partner,
            ranges,
        });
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
            return Some((hash(common / STEP), CauseKey::at_token(common)));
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
                matches!(part.kind, PartKind::Input | PartKind::LaterSystem)
                    || (part.kind.is_answer() && !is_shared(part.hash))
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

    /// Withdraws the blame of each template that most repeats at its place do not fit.
    fn count_votes(&mut self) {
        let min_votes = MIN_TEMPLATE_VOTES.min(self.computed.len().saturating_sub(1));
        for text in self.computed.values_mut() {
            let votes = text.template.map(|place| &self.templates[&place]);
            if votes.is_some_and(|votes| votes.fitting < min_votes || votes.fitting <= votes.others)
            {
                text.blame = None;
            }
        }
    }

    /// Blames the fixed text of each application in which it is a large part of the computed tokens.
    fn blame_fixed_text(&mut self) {
        let mut first_turns = Vec::new();
        let mut starts: Vec<usize> = (0..self.requests.len()).collect();
        let mut conversation_tokens = vec![0; self.requests.len()];
        for (&request, text) in &self.computed {
            if let Some(previous) = self.turns[request].previous() {
                starts[request] = starts[previous];
            }
            conversation_tokens[starts[request]] += text.tokens.len();
            // A retry computes nothing, and would lower the share of every passage.
            if self.turns[request] == Turn::First && !text.only_appends && text.tokens.len() >= STEP
            {
                let prefix = text.tokens.start;
                first_turns.push(FirstTurn { request, prefix });
            }
        }
        let mut frequent = fixed_text::find(&self.history, first_turns);
        for (request, text) in &mut self.computed {
            text.frequent = frequent.repeats.remove(request).unwrap_or_default();
        }
        for mut fixed in frequent.fixed {
            // The first request has to compute the text in any case.
            let Some((partner, _)) = fixed.ranges.pop_first() else {
                continue;
            };
            let lost = fixed
                .ranges
                .values()
                .map(|ranges| total_length(ranges))
                .sum();
            let computed = fixed
                .requests
                .iter()
                .map(|request| conversation_tokens[*request]);
            if ratio(lost, computed.sum()) >= LARGE_SHARE {
                self.blame_application(partner, fixed);
            }
        }
    }

    /// Blames the fixed text that `partner` had first. If a template explains some of these requests,
    /// the others get its cause too.
    fn blame_application(&mut self, partner: usize, fixed: FixedText) {
        let mut requests = fixed.ranges.keys();
        let of_template = requests.find_map(|request| self.computed[request].blame.as_ref());
        let key = match (of_template, fixed.ranges.keys().next()) {
            (Some(blame), _) => blame.key.clone(),
            (None, Some(request)) => self.fixed_text_cause(partner, *request),
            (None, None) => return,
        };
        for (request, ranges) in fixed.ranges {
            let Some(text) = self.computed.get_mut(&request) else {
                continue;
            };
            let blame = text.blame.get_or_insert_with(|| Blame {
                key: key.clone(),
                partner,
                ranges: Vec::new(),
            });
            blame.ranges = union(&blame.ranges, &ranges);
        }
    }

    /// Returns the cause for two first turns that have fixed text behind their difference.
    fn fixed_text_cause(&self, partner: usize, request: usize) -> CauseKey {
        let now = self.fields(request);
        let changes = Changes::between(self.fields(partner), now);
        let Some(changes) = changes.filter(|_| !now.has_token_ids) else {
            return CauseKey::at_token(self.history.common_prefix(partner, request));
        };
        let mut key = changes.key();
        let is_text = matches!(
            changes.first.part.section,
            Section::System | Section::Messages
        );
        if is_text && changes.tools.is_none() {
            key.text = CHANGING_TEXT_FIRST;
        }
        key
    }

    /// Divides a request's text among its cause, the unexplained repeats and the new text.
    fn add_up(&mut self, request: usize, text: ComputedText) {
        let explained = text.blame.as_ref().map_or(&[][..], |blame| &blame.ranges);
        let unexplained = self.add_unexplained(request, &text, explained);
        self.account.new_tokens += text.tokens.len() - total_length(explained) - unexplained;
        let Some(Blame {
            key,
            partner,
            ranges,
        }) = text.blame
        else {
            return;
        };
        let mut loss = LostText::new(partner, request, &ranges);
        let whole_blocks = |tokens: usize| tokens / text.block_size * text.block_size;
        let prefix = text.tokens.start;
        loss.saving = whole_blocks(prefix + loss.tokens) - whole_blocks(prefix);
        if key.text == CHAT_TEMPLATE {
            loss.quote_start = text.tokens.start;
            loss.quote_length = text.tokens.len();
        }
        self.causes.entry(key).or_default().add(loss);
    }

    /// Records a request's repeats outside `explained`, and returns their tokens. Repeats with
    /// a short gap count as one, also if they have different partners.
    fn add_unexplained(
        &mut self,
        request: usize,
        text: &ComputedText,
        explained: &[Range<usize>],
    ) -> usize {
        let mut by_partner = BTreeMap::<usize, Vec<Range<usize>>>::new();
        for adjacent in text
            .repeats
            .chunk_by(|one, next| next.tokens.start - one.tokens.end <= MAX_GAP_TOKENS)
        {
            let rests = adjacent
                .iter()
                .map(|repeat| without(&repeat.tokens, explained));
            let rests: Vec<_> = rests.collect();
            if rests.iter().map(|rest| total_length(rest)).sum::<usize>() >= MIN_REPEAT_TOKENS {
                for (repeat, rest) in adjacent.iter().zip(rests) {
                    by_partner.entry(repeat.partner).or_default().extend(rest);
                }
            }
        }
        let long: Vec<_> = by_partner.values().flatten().cloned().collect();
        let counted = union(explained, &long);
        for (partner, range) in &text.frequent {
            by_partner
                .entry(*partner)
                .or_default()
                .extend(without(range, &counted));
        }
        for (&partner, ranges) in &by_partner {
            self.unexplained
                .add(LostText::new(partner, request, ranges));
        }
        by_partner.values().map(|ranges| total_length(ranges)).sum()
    }

    /// Ranks the causes.
    pub(super) fn finish(mut self) -> TokenAccount {
        self.count_votes();
        self.blame_fixed_text();
        for (request, text) in std::mem::take(&mut self.computed) {
            self.add_up(request, text);
        }
        let mut account = std::mem::take(&mut self.account);
        account.computed_tokens = account.tokens - account.reusable_tokens;
        let mut causes: Vec<_> = std::mem::take(&mut self.causes).into_iter().collect();
        causes.sort_by_key(|(_, tally)| Reverse(tally.tokens));
        for (key, tally) in causes {
            if (tally.tokens as f64) < MIN_CAUSE_SHARE * account.computed_tokens as f64 {
                self.unexplained.merge(tally);
                continue;
            }
            // A salt may be a secret, so it gets no excerpt.
            let has_excerpt = account.causes.len() < CAUSES_WITH_EXCERPT && key.text != SALT;
            let quoted = match key.text {
                CHANGING_TEXT_FIRST => Some(QuoteKind::Fixed),
                CHAT_TEMPLATE => Some(QuoteKind::Differs),
                _ => None,
            };
            let mut cause = self.describe(key, tally);
            if has_excerpt {
                cause.excerpt = self.first_change(tally.largest);
                cause.quote = quoted.map(|kind| tally.largest.quote(kind));
            }
            account.lost_tokens += tally.tokens;
            account.causes.push(cause);
        }
        account.unexplained_tokens = self.unexplained.tokens;
        let largest = self.unexplained.largest;
        account.largest_unexplained = (largest.tokens > 0).then(|| RepeatExample {
            tokens: largest.tokens,
            places: self.places(largest),
            quote: largest.quote(QuoteKind::Repeat),
            first_difference: self.first_change(largest).map(|change| change.field),
        });
        account
    }

    fn describe(&self, key: CauseKey, tally: Tally) -> RankedCause {
        RankedCause {
            saving: (key.text == CHANGING_TEXT_FIRST).then_some(tally.saving),
            title: key.text.event,
            change: key.change,
            second_change: key.second_change,
            requests: tally.requests,
            tokens: tally.tokens,
            places: self.places(tally.largest),
            example: [tally.largest.partner, tally.largest.request],
            remedy: key.text.remedy,
            excerpt: None,
            quote: None,
        }
    }

    fn places(&self, loss: LostText) -> PlacePair {
        PlacePair(
            [loss.partner, loss.request].map(|position| self.requests[position].place.clone()),
        )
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

    /// Creates the key of changing text among token ids.
    fn at_token(position: usize) -> Self {
        let start = position / STEP * STEP;
        let field = format!("tokens {start} to {}", start + STEP - 1);
        Self::at(CHANGING_TEXT_FIRST, field)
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

/// Returns the parts of `range` outside `others`, which are sorted and disjoint.
fn without(range: &Range<usize>, others: &[Range<usize>]) -> Vec<Range<usize>> {
    let first = others.partition_point(|other| other.end <= range.start);
    let mut parts = Vec::new();
    let mut start = range.start;
    for other in others[first..]
        .iter()
        .take_while(|other| other.start < range.end)
    {
        parts.push(start..other.start);
        start = other.end;
    }
    parts.push(start..range.end);
    parts.retain(|part| !part.is_empty());
    parts
}

/// Returns the positions in either list, as sorted and disjoint ranges.
fn union(one: &[Range<usize>], other: &[Range<usize>]) -> Vec<Range<usize>> {
    let mut ranges = [one, other].concat();
    ranges.sort_by_key(|range| range.start);
    ranges.dedup_by(|next, kept| {
        let touches = next.start <= kept.end;
        if touches {
            kept.end = kept.end.max(next.end);
        }
        touches
    });
    ranges
}
