//! The requests of a scenario: a part of a trace, or generated conversations.

use kvindex_emulator::model::saved_tokens;

use super::dice::Dice;
use crate::figures::mean;
use crate::trace::{BLOCK_TOKENS, Request, block_count};

/// A generated conversation ends when its prompt has this many tokens.
const MAX_PROMPT_TOKENS: u64 = 100_000;
/// Chat templates drop the reasoning of earlier turns, so at most this many tokens of an answer
/// enter the next prompt.
const MAX_KEPT_ANSWER_TOKENS: u64 = 1000;
/// No answer of a trace is made longer than this many tokens.
const MAX_ANSWER_TOKENS: u64 = 32_000;
/// The shortest system prompt of [`SystemPrompts::OneShared`].
const MIN_SHARED_TOKENS: f64 = 3000.0;
/// Standard deviations of the logarithms of lengths.
const DOCUMENT_SIGMA: f64 = 0.5;
const QUESTION_SIGMA: f64 = 0.9;
const ANSWER_SIGMA: f64 = 0.8;

/// The kinds of generated loads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    /// A few turns after a shared system prompt.
    Chat,
    /// Many turns with short pauses, in a closed loop.
    Agents,
    NoSharing,
    /// One question about one of many long texts, some of which are popular.
    Documents,
    /// Reasoning after a shared system prompt.
    LongAnswers,
    /// Equal prompts that arrive together, as the rollouts of reinforcement learning do.
    Groups,
}

impl Kind {
    pub(crate) const ALL: [Self; 6] = [
        Self::Chat,
        Self::Agents,
        Self::NoSharing,
        Self::Documents,
        Self::LongAnswers,
        Self::Groups,
    ];

    pub(super) fn pacing(self) -> Pacing {
        if self == Self::Agents {
            Pacing::Closed
        } else {
            Pacing::Open
        }
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Chat => "chat",
            Self::Agents => "agents",
            Self::NoSharing => "no sharing",
            Self::Documents => "documents",
            Self::LongAnswers => "long answers",
            Self::Groups => "groups",
        }
    }
}

/// The system prompts of a generated load. Loads of documents have none.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SystemPrompts {
    /// Their number and length follow from the seed.
    Drawn,
    /// All conversations begin with the same one, of at least [`MIN_SHARED_TOKENS`].
    OneShared,
    None,
}

/// What starts a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Pacing {
    /// Its time.
    Open,
    /// The end of another session.
    Closed,
}

impl Pacing {
    pub(super) fn from_trace(trace: &[Request]) -> Self {
        if trace[0].session.is_some() {
            Self::Closed
        } else {
            Self::Open
        }
    }
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Session {
    /// In any unit. A closed loop ignores it.
    pub(super) start: f64,
    pub(super) first_request: usize,
}

pub(crate) struct Load {
    pub(crate) requests: Vec<Request>,
    /// In the order of their starts.
    pub(super) sessions: Vec<Session>,
    pub(crate) pacing: Pacing,
    pub(super) block_tokens: u64,
    /// The mean seconds from the first to the last turn of a conversation, without the answers, and
    /// its mean turns.
    pub(super) pauses_s: f64,
    pub(super) turns: f64,
    pub(super) description: String,
}

impl Load {
    fn empty(pacing: Pacing, block_tokens: u64, description: String) -> Self {
        Self {
            requests: Vec::new(),
            sessions: Vec::new(),
            pacing,
            block_tokens,
            pauses_s: 0.0,
            turns: 1.0,
            description,
        }
    }

    /// Returns a part of a trace with about `count` requests, or all of a shorter one.
    pub(super) fn from_trace(trace: &[Request], count: usize, dice: &mut Dice) -> Self {
        // The traces' answers are short, so some scenarios get those of a reasoning model.
        let stretch = dice.choose(&[1, 1, 1, 8]);
        let description = format!("answers × {stretch}");
        let mut load = Self::empty(Pacing::from_trace(trace), BLOCK_TOKENS, description);
        match load.pacing {
            Pacing::Closed => load.add_trace_sessions(trace, count, dice),
            Pacing::Open => load.add_trace_window(trace, count.min(trace.len()), dice),
        }
        for request in &mut load.requests {
            request.output = (request.output * stretch).clamp(1, MAX_ANSWER_TOKENS);
        }
        load
    }

    fn add_trace_window(&mut self, trace: &[Request], count: usize, dice: &mut Dice) {
        let window = &trace[dice.below(trace.len() - count + 1)..][..count];
        let mut starts = Vec::new();
        // Timestamps are coarse, so requests with equal ones are spread until the next.
        for together in window.chunk_by(|one, other| one.at_s == other.at_s) {
            let at_s = together[0].at_s;
            let next_at_s = window
                .get(starts.len() + together.len())
                .map_or(at_s, |next| next.at_s);
            starts.extend(
                together
                    .iter()
                    .map(|_| dice.uniform(at_s..next_at_s) - window[0].at_s),
            );
        }
        starts.sort_by(f64::total_cmp);
        for (request, start) in window.iter().zip(starts) {
            self.add_session(start, [request.clone()]);
        }
    }

    /// Most sessions begin at a later turn, so that a short run has contexts of all ages.
    fn add_trace_sessions(&mut self, trace: &[Request], count: usize, dice: &mut Dice) {
        let mut sessions: Vec<_> = trace
            .chunk_by(|one, other| one.session == other.session)
            .collect();
        dice.shuffle(&mut sessions);
        for turns in sessions {
            let skipped = if dice.chance(2.0 / 3.0) {
                dice.below(turns.len().div_ceil(2))
            } else {
                0
            };
            self.add_session(0.0, turns[skipped..].iter().cloned());
            if self.requests.len() >= count {
                break;
            }
        }
    }

    /// Returns about `count` generated requests.
    pub(super) fn generate(
        kind: Kind,
        prompts: SystemPrompts,
        count: usize,
        dice: &mut Dice,
    ) -> Self {
        let shape = Shape::draw(kind, dice).with_system_prompts(prompts);
        let mut load = Self::empty(kind.pacing(), shape.block_tokens, shape.describe());
        load.turns = shape.turns;
        load.pauses_s = shape.pause_s * (shape.turns - 1.0);
        let mut writer = Writer::new(shape, dice.fork());
        let mut start = 0.0;
        while load.requests.len() < count {
            start += dice.exponential(1.0);
            let turns = writer.conversation(load.sessions.len() as u64);
            let copies: Vec<_> = (1..shape.group)
                .map(|_| writer.copy_request(&turns[0]))
                .collect();
            load.add_session(start, turns);
            for copy in copies {
                load.add_session(start, [copy]);
            }
        }
        load
    }

    fn add_session(&mut self, start: f64, turns: impl IntoIterator<Item = Request>) {
        let first_request = self.requests.len();
        let session = Some(self.sessions.len() as u64);
        self.sessions.push(Session {
            start,
            first_request,
        });
        let numbered = turns.into_iter().zip(first_request..);
        self.requests.extend(numbered.map(|(turn, number)| Request {
            number,
            session,
            ..turn
        }));
    }

    /// Keeps the sessions that begin within the first `count` requests.
    pub(super) fn truncate(&mut self, count: usize) {
        let kept = self
            .sessions
            .partition_point(|session| session.first_request < count);
        if let Some(first_dropped) = self.sessions.get(kept) {
            self.requests.truncate(first_dropped.first_request);
        }
        self.sessions.truncate(kept);
    }

    /// Returns the cached tokens of each request in one cache without a limit.
    pub(super) fn ideal_matches(&self) -> Vec<u64> {
        let mut is_known = vec![false; block_count(&self.requests)];
        let ideal_match = |request: &Request| {
            let known = request
                .blocks
                .partition_point(|block| is_known[*block as usize]);
            for block in &request.blocks[known..] {
                is_known[*block as usize] = true;
            }
            saved_tokens(request.tokens, known, self.block_tokens)
        };
        self.requests.iter().map(ideal_match).collect()
    }

    pub(super) fn mean(&self, of: impl Fn(&Request) -> f64) -> f64 {
        mean(self.requests.iter().map(of))
    }
}

/// The parameters of a generated load. Lengths are means, in tokens.
#[derive(Debug, Clone, Copy)]
struct Shape {
    /// The number of system prompts or documents, their length, and how much it varies.
    prefixes: usize,
    prefix: f64,
    prefix_sigma: f64,
    prefix_role: PrefixRole,
    /// The exponent of the prefixes' popularity, by Zipf's law.
    skew: f64,
    question: f64,
    answer: f64,
    turns: f64,
    pause_s: f64,
    /// The number of equal prompts that arrive together.
    group: usize,
    /// Larger than in real engines, because the time of a run grows with its blocks.
    block_tokens: u64,
}

#[derive(Debug, Clone, Copy)]
enum PrefixRole {
    SystemPrompt,
    /// It begins the user's message, so a gateway derives the conversation's key from it.
    Document,
}

impl Shape {
    fn draw(kind: Kind, dice: &mut Dice) -> Self {
        let usual = Self {
            prefixes: dice.choose(&[1, 1, 1, 4, 16]),
            prefix: if dice.chance(0.2) {
                0.0
            } else {
                dice.uniform(0.0..10_000.0)
            },
            prefix_sigma: 0.0,
            prefix_role: PrefixRole::SystemPrompt,
            skew: dice.uniform(0.7..1.3),
            question: dice.scale(100.0..1500.0),
            answer: dice.scale(100.0..800.0),
            turns: 1.0,
            pause_s: 8.0,
            group: 1,
            block_tokens: 128,
        };
        match kind {
            Kind::Chat => Self {
                turns: dice.uniform(1.0..6.0),
                ..usual
            },
            Kind::Agents => Self {
                prefix: dice.uniform(2000.0..15_000.0),
                question: dice.scale(500.0..3000.0),
                turns: dice.uniform(10.0..40.0),
                pause_s: dice.scale(1.0..15.0),
                block_tokens: 512,
                ..usual
            },
            Kind::NoSharing => Self {
                prefix: 0.0,
                question: dice.scale(300.0..12_000.0),
                ..usual
            },
            Kind::Documents => Self {
                prefixes: dice.scale(30.0..1000.0) as usize,
                prefix: dice.scale(3000.0..30_000.0),
                prefix_sigma: DOCUMENT_SIGMA,
                prefix_role: PrefixRole::Document,
                question: 150.0,
                block_tokens: 256,
                ..usual
            },
            Kind::LongAnswers => Self {
                answer: dice.scale(1500.0..6000.0),
                turns: dice.choose(&[1.0, 2.0]),
                ..usual
            },
            Kind::Groups => Self {
                prefix: usual.prefix / 5.0,
                question: dice.scale(500.0..8000.0),
                answer: dice.scale(500.0..4000.0),
                group: dice.choose(&[4, 8, 16]),
                ..usual
            },
        }
    }

    fn with_system_prompts(self, prompts: SystemPrompts) -> Self {
        match (self.prefix_role, prompts) {
            (PrefixRole::Document, _) | (_, SystemPrompts::Drawn) => self,
            (PrefixRole::SystemPrompt, SystemPrompts::OneShared) => Self {
                prefixes: 1,
                prefix: self.prefix.max(MIN_SHARED_TOKENS),
                ..self
            },
            (PrefixRole::SystemPrompt, SystemPrompts::None) => Self {
                prefix: 0.0,
                ..self
            },
        }
    }

    fn describe(&self) -> String {
        let mut text = format!("{} × {:.0} shared tokens", self.prefixes, self.prefix);
        if self.turns > 1.0 {
            text += &format!(", {:.1} turns", self.turns);
        }
        if self.group > 1 {
            text += &format!(", {} in a group", self.group);
        }
        text
    }
}

#[derive(Clone, Default)]
struct Prompt {
    tokens: u64,
    blocks: Vec<u64>,
}

/// Writes conversations of one shape.
struct Writer {
    shape: Shape,
    dice: Dice,
    prefixes: Vec<Prompt>,
    /// For each prefix, the sum of the popularities up to it.
    popularity_sums: Vec<f64>,
    next_block: u64,
}

impl Writer {
    fn new(shape: Shape, dice: Dice) -> Self {
        let mut writer = Self {
            shape,
            dice,
            prefixes: Vec::new(),
            popularity_sums: Vec::new(),
            next_block: 0,
        };
        let mut popularity_sum = 0.0;
        for rank in 1..=shape.prefixes {
            let mut prefix = Prompt::default();
            let tokens = writer.dice.length(shape.prefix, shape.prefix_sigma);
            writer.append(&mut prefix, tokens);
            writer.prefixes.push(prefix);
            popularity_sum += (rank as f64).powf(-shape.skew);
            writer.popularity_sums.push(popularity_sum);
        }
        writer
    }

    /// Appends tokens that no other prompt has.
    fn append(&mut self, prompt: &mut Prompt, tokens: u64) {
        prompt.tokens += tokens;
        let new_blocks = prompt.tokens / self.shape.block_tokens - prompt.blocks.len() as u64;
        prompt
            .blocks
            .extend(self.next_block..self.next_block + new_blocks);
        self.next_block += new_blocks;
    }

    fn conversation(&mut self, user: u64) -> Vec<Request> {
        let drawn = self
            .dice
            .uniform(0.0..self.popularity_sums[self.shape.prefixes - 1]);
        let rank = self.popularity_sums.partition_point(|sum| *sum < drawn);
        let mut prompt = self.prefixes[rank].clone();
        let conversation = match self.shape.prefix_role {
            PrefixRole::SystemPrompt => user,
            PrefixRole::Document => rank as u64,
        };
        let mut turns = Vec::new();
        loop {
            let question = self.dice.length(self.shape.question, QUESTION_SIGMA);
            self.append(&mut prompt, question);
            let output = self.dice.length(self.shape.answer, ANSWER_SIGMA);
            turns.push(Request {
                at_s: self.dice.exponential(self.shape.pause_s),
                tokens: prompt.tokens,
                output,
                blocks: prompt.blocks.clone(),
                conversation,
                user: Some(user),
                has_history: !turns.is_empty(),
                ..Request::default()
            });
            if self.dice.chance(1.0 / self.shape.turns) || prompt.tokens >= MAX_PROMPT_TOKENS {
                return turns;
            }
            self.append(&mut prompt, output.min(MAX_KEPT_ANSWER_TOKENS));
        }
    }

    /// Returns the same prompt with another answer.
    fn copy_request(&mut self, request: &Request) -> Request {
        Request {
            output: self.dice.length(self.shape.answer, ANSWER_SIGMA),
            ..request.clone()
        }
    }
}
