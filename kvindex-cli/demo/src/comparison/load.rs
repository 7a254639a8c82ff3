//! Plans the requests of a comparison, without their texts, and generates synthetic conversations.
//!
//! Each client runs one conversation at a time. A conversation begins with a shared system prompt
//! and a unique document. Each later turn adds an answer and a short question.

use std::fmt;
use std::time::Duration;

use super::ROUNDS;
use super::sizing::{EngineSpeed, FleetSize, MAX_PROMPT_TOKENS};

/// Minimum length of a conversation's first prompt. On slow engines, a comparison runs longer
/// instead of using shorter prompts.
const MIN_PROMPT_TOKENS: u32 = 256;
/// Ratio of the first prompt's length to a question's length.
const QUESTION_PARTS: u32 = 25;
/// Tokens that a chat template adds to each turn.
const TEMPLATE_TOKENS: u32 = 12;
/// Target time to generate one answer. It is short, because a cache hit shortens only the prefill.
const ANSWER_TIME: Duration = Duration::from_millis(250);
const MAX_ANSWER_TOKENS: u32 = 32;
/// The open conversations fill at most this share of the caches.
const CACHE_SHARE: f64 = 0.6;
/// Expected slowdown of a round due to queueing, relative to idle engines.
const WAITING_FACTOR: f64 = 1.3;
/// Minimum time per turn, which bounds the number of requests if engines respond instantly.
const MIN_TURN_TIME: Duration = Duration::from_millis(20);

/// A piece of text. Within the requests of one contestant (a routing method being compared), equal
/// ids have equal texts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Passage {
    pub(super) id: u64,
    pub(super) tokens: u32,
}

#[derive(Debug, Clone)]
pub(super) struct Message {
    pub(super) role: &'static str,
    pub(super) passages: Vec<Passage>,
}

impl Message {
    pub(super) fn new(role: &'static str, passage: Passage) -> Self {
        Self {
            role,
            passages: vec![passage],
        }
    }
}

#[derive(Debug, Clone)]
pub(super) struct PlannedChat {
    /// Delay after the client's previous response, or after the start of the round.
    pub(super) pause: Duration,
    pub(super) messages: Vec<Message>,
    pub(super) answer_tokens: u32,
}

/// The requests of one client in one round.
pub(super) type Script = Vec<PlannedChat>;

/// The requests that are sent through each contestant. `Display` prints a summary.
#[derive(Debug)]
pub struct ComparedLoad {
    pub(super) rounds: Vec<Vec<Script>>,
    /// Whether prompts share prefixes with those of earlier rounds.
    pub(super) reuses_rounds: bool,
    pub(super) tokens_per_word: f64,
    pub(super) description: String,
    /// The expected time of one contestant's rounds.
    pub(super) duration: Duration,
}

/// User-configurable parameters of the generated conversations.
#[derive(Debug, Clone, Copy)]
pub struct ConversationKind {
    /// Number of requests per conversation; at least 1.
    pub turns: u32,
    /// The part of a first prompt that is the system prompt, from 0 to below 1.
    pub shared: f64,
}

impl ConversationKind {
    /// The conversations of the demo, and of `kvindex bench` without flags.
    pub const DEFAULT: Self = Self {
        turns: 5,
        shared: 0.25,
    };
}

/// The lengths, in tokens, and the timing of a generated conversation.
#[derive(Debug, Clone, Copy)]
struct ConversationShape {
    turns: u32,
    clients: u32,
    system_prompt: u32,
    document: u32,
    question: u32,
    answer: u32,
    /// Duration of a conversation under round robin, excluding pauses and queueing.
    busy_time: Duration,
    /// The time in which the fleet serves one conversation of each client, at the planned rate.
    cycle: Duration,
}

impl ConversationShape {
    fn new(kind: ConversationKind, prompt: u32, fleet: FleetSize, speed: EngineSpeed) -> Self {
        let turns = kind.turns;
        // If the number of clients were a multiple of the number of engines, round robin could keep
        // each conversation on one engine by accident.
        let clients = 2 * fleet.ranks + 1;
        let system_prompt = (kind.shared * f64::from(prompt)) as u32;
        let document = prompt - system_prompt;
        let question = prompt / QUESTION_PARTS;
        let answer = speed.tokens_in(ANSWER_TIME).clamp(2, MAX_ANSWER_TOKENS);

        // With round robin, each engine that serves a turn computes the document and the turns that
        // it missed.
        let later_turns = (turns - 1) * (answer + question + TEMPLATE_TOKENS);
        let computed = f64::from(turns.min(fleet.ranks)) * f64::from(document + later_turns);
        let prefill_time = Duration::from_secs_f64(computed / speed.prefill_rate);
        let busy_time = prefill_time + turns * (answer * speed.token_time + MIN_TURN_TIME);
        let cycle =
            Duration::from_secs_f64(f64::from(clients) * computed / fleet.planned_rate(speed));
        Self {
            turns,
            clients,
            system_prompt,
            document,
            question,
            answer,
            busy_time,
            cycle,
        }
    }

    /// Returns the shape with the longest prompts that fit the engines and let each client finish
    /// one conversation per round.
    fn longest(
        kind: ConversationKind,
        round_time: Duration,
        fleet: FleetSize,
        speed: EngineSpeed,
    ) -> Self {
        let mut prompt = MAX_PROMPT_TOKENS;
        loop {
            let shape = Self::new(kind, prompt, fleet, speed);
            if prompt == MIN_PROMPT_TOKENS || shape.duration() <= round_time && shape.fits(fleet) {
                return shape;
            }
            prompt = MIN_PROMPT_TOKENS.max(prompt / 16 * 15);
        }
    }

    /// Returns the expected time for one conversation of each client.
    fn duration(self) -> Duration {
        self.cycle.max(self.busy_time).mul_f64(WAITING_FACTOR)
    }

    fn last_prompt(self) -> u32 {
        let turn = self.answer + self.question + TEMPLATE_TOKENS;
        self.system_prompt + self.document + (self.turns - 1) * turn
    }

    fn fits(self, fleet: FleetSize) -> bool {
        let context = self.last_prompt() + self.answer;
        let open_tokens = f64::from(self.clients) * f64::from(context);
        let usable_capacity = |tokens: u64| CACHE_SHARE * f64::from(fleet.ranks) * tokens as f64;
        context <= fleet.longest_request()
            && fleet
                .cache_tokens
                .is_none_or(|tokens| open_tokens <= usable_capacity(tokens))
    }

    fn round(self, conversations: u32, random: &mut fastrand::Rng) -> Vec<Script> {
        let mut opening = Vec::new();
        if self.system_prompt > 0 {
            opening.push(new_message("system", self.system_prompt, random));
        }
        // Stagger the clients' starts, or each round would begin with a burst of new documents.
        let ramp = self.cycle / self.turns.min(2);
        let idle_time = (self.cycle - ramp / conversations).saturating_sub(self.busy_time);
        let mean_pause = idle_time / self.turns;
        let mut scripts = vec![Script::new(); self.clients as usize];
        for (script, number) in scripts.iter_mut().zip(0..) {
            for _ in 0..conversations {
                self.add_conversation(script, opening.clone(), mean_pause, random);
            }
            script[0].pause = ramp * number / self.clients;
        }
        scripts
    }

    fn add_conversation(
        self,
        script: &mut Script,
        mut messages: Vec<Message>,
        mean_pause: Duration,
        random: &mut fastrand::Rng,
    ) {
        messages.push(new_message("user", self.document, random));
        for _ in 0..self.turns {
            script.push(PlannedChat {
                pause: mean_pause.mul_f64(2.0 * random.f64()),
                messages: messages.clone(),
                answer_tokens: self.answer,
            });
            // Use a synthetic answer, because the model's real answers would give the contestants
            // different prompt lengths.
            messages.push(new_message("assistant", self.answer, random));
            messages.push(new_message("user", self.question, random));
        }
    }
}

fn new_message(role: &'static str, tokens: u32, random: &mut fastrand::Rng) -> Message {
    let id = random.u64(..);
    Message::new(role, Passage { id, tokens })
}

impl ComparedLoad {
    /// Generates conversations for which one contestant needs about `time`, or longer on slow
    /// engines.
    ///
    /// # Errors
    /// Returns an error if even the shortest conversation is too long for the engines.
    pub fn from_conversations(
        kind: ConversationKind,
        time: Duration,
        fleet: FleetSize,
        speed: EngineSpeed,
    ) -> anyhow::Result<Self> {
        let round_time = time / ROUNDS as u32;
        let shape = ConversationShape::longest(kind, round_time, fleet, speed);
        anyhow::ensure!(
            shape.last_prompt() + shape.answer <= fleet.longest_request(),
            "a conversation of {} turns has at least {} tokens, and the limit for these engines is {}; lower --turns, or raise their max_model_len",
            shape.turns,
            shape.last_prompt() + shape.answer,
            fleet.longest_request()
        );
        let conversations = (round_time.div_duration_f64(shape.duration()).round() as u32).max(1);
        // A fixed seed, so that two runs on the same engines have nearly the same pauses.
        let mut random = fastrand::Rng::with_seed(0);
        let rounds = (0..ROUNDS).map(|_| shape.round(conversations, &mut random));
        let ConversationShape { turns, clients, .. } = shape;
        let count = ROUNDS as u32 * clients * conversations;
        let requests = match turns {
            1 => format!("{count} prompts of {} tokens", shape.last_prompt()),
            _ => format!(
                "{count} conversations of {turns} turns, with {} to {} prompt tokens",
                shape.system_prompt + shape.document,
                shape.last_prompt()
            ),
        };
        Ok(Self {
            rounds: rounds.collect(),
            reuses_rounds: false,
            tokens_per_word: speed.tokens_per_word,
            description: format!("{requests}, from {clients} clients"),
            duration: shape.duration() * conversations * ROUNDS as u32,
        })
    }

    /// Returns the number of requests per contestant.
    #[must_use]
    pub fn requests(&self) -> usize {
        self.rounds.iter().flatten().map(Vec::len).sum()
    }

    /// Returns the expected time for sending the whole load with round-robin routing.
    #[must_use]
    pub fn duration(&self) -> Duration {
        self.duration
    }
}

impl fmt::Display for ComparedLoad {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.description)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn count_tokens(chat: &PlannedChat) -> u32 {
        let passages = chat.messages.iter().flat_map(|message| &message.passages);
        passages.map(|passage| passage.tokens).sum()
    }

    #[test]
    fn load_fits_the_engines_and_its_time() {
        let time = Duration::from_secs(60);
        for seed in kvindex_testkit::seeds(200, 2000) {
            let mut random = fastrand::Rng::with_seed(seed);
            let fleet = FleetSize {
                ranks: random.u32(1..=16),
                cache_tokens: Some(1 << random.u32(12..21)),
                max_model_len: Some(1 << random.u32(11..18)),
            };
            let speed = EngineSpeed {
                prefill_rate: f64::from(1 << random.u32(7..17)),
                token_time: Duration::from_millis(random.u64(..80)),
                tokens_per_word: 1.0,
            };
            let kind = ConversationKind {
                turns: random.u32(1..=8),
                shared: 0.5 * random.f64(),
            };
            let load = ComparedLoad::from_conversations(kind, time, fleet, speed).unwrap();
            let chats = || load.rounds.iter().flatten().flatten();
            let longest = chats()
                .map(|chat| count_tokens(chat) + chat.answer_tokens)
                .max();
            assert!(longest <= Some(fleet.longest_request()), "seed {seed}");
            let is_shortest = chats().map(count_tokens).min() == Some(MIN_PROMPT_TOKENS);
            let share = load.duration.div_duration_f64(time);
            assert!(
                share > 0.6 && (share < 1.4 || is_shortest),
                "seed {seed}: {share}"
            );
        }
    }
}
