//! Generated conversations with planted changes, against engines that cache prefixes of bytes.

use axum::http::HeaderMap;
use kvindex_client::v1::LossCause;
use kvindex_core::EngineKind;
use kvindex_engines::{Api, PromptRequest, RequestBody};
use serde_json::{Value, json};

use super::*;
use crate::pipeline::caller::Callers;

const BYTES_PER_TOKEN: usize = 4;

/// A gateway with two engines.
struct Simulation {
    turns: Turns,
    callers: Callers,
    caches: [Vec<String>; 2],
    random: fastrand::Rng,
    drops_thoughts: bool,
    /// The states of the engines' events; `None` if the index is not asked.
    streams: Option<[v1::TrustState; 2]>,
    tells_cached_tokens: bool,
}

#[derive(Clone)]
struct Conversation {
    request: Value,
    headers: HeaderMap,
    engine: usize,
    is_engine_eligible: bool,
    /// Whether its engine pulls what the other one has.
    pulls: bool,
}

/// What happens between two turns.
#[derive(Debug, Clone, Copy, PartialEq, strum::VariantArray)]
enum Incident {
    Nothing,
    MovedMarker,
    UnprintedSetting,
    ChangedTool,
    AddedTool,
    RemovedTool,
    SwappedTools,
    ChangedSystem,
    ChangedSetting,
    ChangedMessage,
    PrunedMessages,
    ChangedLastInput,
    Eviction,
    Detour,
    Departure,
}

impl Conversation {
    fn messages(&mut self) -> &mut Vec<Value> {
        self.request["messages"].as_array_mut().unwrap()
    }

    fn tools(&mut self) -> &mut Vec<Value> {
        self.request["tools"].as_array_mut().unwrap()
    }
}

impl Simulation {
    fn new(seed: u64) -> Self {
        Self {
            turns: Turns::default(),
            callers: Callers::new(),
            caches: Default::default(),
            random: fastrand::Rng::with_seed(seed),
            drops_thoughts: false,
            streams: None,
            tells_cached_tokens: true,
        }
    }

    fn text(&mut self) -> Value {
        let length = self.random.usize(1000..2000);
        let text: String = (0..length).map(|_| self.random.alphanumeric()).collect();
        text.into()
    }

    fn message(&mut self, role: &str) -> Value {
        json!({"role": role, "content": self.text()})
    }

    fn tool(&mut self) -> Value {
        json!({"description": self.text()})
    }

    /// Returns a first turn that is not sent yet.
    fn conversation(&mut self) -> Conversation {
        let tools: Vec<_> = (0..5).map(|_| self.tool()).collect();
        let messages = [self.message("system"), self.message("user")];
        Conversation {
            request: json!({"tools": tools, "messages": messages}),
            headers: HeaderMap::new(),
            engine: 0,
            is_engine_eligible: true,
            pulls: false,
        }
    }

    fn render(&self, request: &Value) -> String {
        let mut prompt = request["reasoning_effort"].to_string();
        for tool in request["tools"].as_array().unwrap() {
            prompt.push_str(tool["description"].as_str().unwrap());
        }
        let messages = request["messages"].as_array().unwrap();
        let last_user = messages
            .iter()
            .rposition(|message| message["role"] == "user");
        for (position, message) in messages.iter().enumerate() {
            if !self.drops_thoughts || Some(position) > last_user {
                prompt.push_str(message["reasoning"].as_str().unwrap_or_default());
            }
            prompt.push_str(message["content"].as_str().unwrap());
        }
        prompt
    }

    fn send(&mut self, conversation: &Conversation) -> Option<v1::LostPrefix> {
        let body = RequestBody::parse(&conversation.request.to_string().into()).unwrap();
        let request = PromptRequest::read(Api::Chat, &body, EngineKind::Vllm).unwrap();
        let sender = TurnSender {
            caller: self.callers.identify(&conversation.headers, &body),
            session: SessionId::read(&conversation.headers, None),
            client: ClientName::from_user_agent("agent/1.0"),
        };
        let can_serve = |_: &str| conversation.is_engine_eligible;
        let turn = self
            .turns
            .begin(sender, &request.outline.parts, can_serve)
            .unwrap();
        let destination = (conversation.engine.to_string(), None);
        let mut attempt = TurnAttempt::new(turn, destination.clone(), 0);
        attempt.block_tokens = Some(1);

        let prompt = self.render(&conversation.request);
        let prompt_tokens = (prompt.len() / BYTES_PER_TOKEN) as u64;
        let shared = |cached: &String| {
            let pairs = cached.bytes().zip(prompt.bytes());
            (pairs.take_while(|(old, new)| old == new).count() / BYTES_PER_TOKEN) as u64
        };
        let cached_at = |engine: usize| self.caches[engine].iter().map(shared).max().unwrap_or(0);
        if let Some(streams) = self.streams {
            let matches = [0, 1].map(|engine| match streams[engine] {
                v1::TrustState::Live => cached_at(engine),
                _ => 0,
            });
            let chosen = v1::ScheduledEngine {
                cached_tokens: matches[conversation.engine],
                state: streams[conversation.engine].into(),
                ..v1::ScheduledEngine::default()
            };
            attempt.record_answer(prompt_tokens, matches[0].max(matches[1]), &chosen);
            if conversation.pulls {
                attempt.add_pulled(matches[0].max(matches[1]) - chosen.cached_tokens);
            }
        }
        let usage = TokenUsage {
            prompt: Some(prompt_tokens),
            cached: self
                .tells_cached_tokens
                .then(|| cached_at(conversation.engine)),
            output: None,
        };
        self.turns.accept(&mut attempt, destination);
        self.caches[conversation.engine].push(prompt);
        attempt.end(usage, RankKnowledge::Known)
    }

    fn append_exchange(&mut self, conversation: &mut Conversation) {
        let role = if self.random.bool() { "user" } else { "tool" };
        let exchange = [self.message("assistant"), self.message(role)];
        conversation.messages().extend(exchange);
    }

    /// Sends the first turns of a conversation, which lose nothing.
    fn send_turns(&mut self, conversation: &mut Conversation, count: usize) {
        assert_eq!(self.send(conversation), None);
        for _ in 1..count {
            self.append_exchange(conversation);
            assert_eq!(self.send(conversation), None);
        }
    }

    /// Returns the cause, part and edit that the next turn must report.
    fn plant(&mut self, incident: Incident, conversation: &mut Conversation) -> String {
        let tool = self.random.usize(..4);
        let last = conversation.messages().len() - 1;
        let message = self.random.usize(1..last - 2);
        match incident {
            Incident::Nothing => String::new(),
            Incident::MovedMarker => {
                conversation.tools()[tool]["cache_control"] = json!({"type": "ephemeral"});
                String::new()
            }
            Incident::UnprintedSetting => {
                conversation.request["tool_choice"] = "required".into();
                String::new()
            }
            Incident::ChangedTool => {
                conversation.tools()[tool] = self.tool();
                format!("tools_changed tools[{tool}] changed")
            }
            Incident::AddedTool => {
                let added = self.tool();
                conversation.tools().insert(tool, added);
                format!("tools_changed tools[{tool}] added")
            }
            Incident::RemovedTool => {
                conversation.tools().remove(tool);
                format!("tools_changed tools[{tool}] removed")
            }
            Incident::SwappedTools => {
                conversation.tools().swap(tool, 4);
                format!("tools_changed tools[{tool}] reordered")
            }
            Incident::ChangedSystem => {
                conversation.messages()[0]["content"] = self.text();
                "system_changed messages[0] changed".into()
            }
            Incident::ChangedSetting => {
                conversation.request["reasoning_effort"] = "high".into();
                "setting_changed reasoning_effort added".into()
            }
            Incident::ChangedMessage => {
                conversation.messages()[message]["content"] = "[cleared]".into();
                format!("message_changed messages[{message}] changed")
            }
            Incident::PrunedMessages => {
                conversation.messages().drain(1..3);
                "message_changed messages[1] removed".into()
            }
            Incident::ChangedLastInput => {
                conversation.messages()[last]["content"] = self.text();
                format!("message_changed messages[{last}] changed")
            }
            Incident::Eviction => {
                self.caches[0].clear();
                "evicted".into()
            }
            Incident::Detour => {
                conversation.engine = 1;
                "detour".into()
            }
            Incident::Departure => {
                conversation.engine = 1;
                conversation.is_engine_eligible = false;
                "engine_unavailable".into()
            }
        }
    }

    /// Sends the next turn, and returns the cause, part and edit of its loss.
    fn next_turn(&mut self, conversation: &mut Conversation) -> String {
        self.append_exchange(conversation);
        described(self.send(conversation))
    }
}

fn described(loss: Option<v1::LostPrefix>) -> String {
    let text = loss.map(|loss| format!("{} {} {}", loss.cause(), loss.part, loss.edit()));
    text.unwrap_or_default().trim().to_owned()
}

fn set_header(conversation: &mut Conversation, name: &'static str, value: &str) {
    conversation.headers.insert(name, value.parse().unwrap());
}

#[test]
fn planted_incident_is_named_once() {
    for seed in kvindex_testkit::seeds(4, 500) {
        for &incident in <Incident as strum::VariantArray>::VARIANTS {
            let mut simulation = Simulation::new(seed);
            let mut conversation = simulation.conversation();
            if seed.is_multiple_of(2) {
                set_header(&mut conversation, "x-session-id", "a");
            }
            let turns = simulation.random.usize(3..7);
            simulation.send_turns(&mut conversation, turns);
            let expected = simulation.plant(incident, &mut conversation);
            assert_eq!(
                simulation.next_turn(&mut conversation),
                expected,
                "seed {seed}, {incident:?}"
            );
            assert_eq!(
                simulation.next_turn(&mut conversation),
                "",
                "seed {seed}, {incident:?}"
            );
        }
    }
}

#[test]
fn loss_is_the_previous_prompt_less_the_reused_tokens() {
    let mut simulation = Simulation::new(1);
    let mut conversation = simulation.conversation();
    simulation.send_turns(&mut conversation, 3);
    let previous_tokens = simulation.render(&conversation.request).len() / BYTES_PER_TOKEN;
    conversation.tools()[0]["description"] = "-".repeat(2000).into();
    simulation.append_exchange(&mut conversation);
    let loss = simulation.send(&conversation).unwrap();
    // Only the setting's `null` is reused.
    assert_eq!(loss.tokens, previous_tokens as u64 - 1);
    assert_eq!(loss.client, "agent");
    assert!(!loss.estimated);
}

#[test]
fn related_requests_are_no_broken_turns() {
    for seed in kvindex_testkit::seeds(8, 500) {
        let mut simulation = Simulation::new(seed);
        let mut main = simulation.conversation();
        if seed.is_multiple_of(2) {
            set_header(&mut main, "x-session-id", "a");
        }
        let mut other_user = main.clone();
        other_user.messages()[0] = simulation.message("system");
        let mut sub_task = main.clone();
        sub_task.tools().remove(1);
        sub_task.messages()[1] = simulation.message("user");
        simulation.send_turns(&mut main, 3);
        simulation.send_turns(&mut other_user, 3);
        simulation.send_turns(&mut sub_task, 2);

        let mut branch = main.clone();
        *branch.messages().last_mut().unwrap() = simulation.message("user");
        simulation.send_turns(&mut branch, 2);

        let mut title = main.clone();
        title.tools().clear();
        title.messages()[0]["content"] = "Write a title.".into();
        assert_eq!(simulation.next_turn(&mut title), "", "seed {seed}");

        let mut other_key = main.clone();
        set_header(&mut other_key, "authorization", "Bearer other");
        other_key.tools().remove(0);
        assert_eq!(simulation.next_turn(&mut other_key), "", "seed {seed}");

        // A retry, and then the next turn.
        simulation.send_turns(&mut main, 2);
    }
}

#[test]
fn same_first_message_is_a_conversation_only_within_a_session() {
    for (session, expected) in [("", ""), ("a", "system_changed messages[0] changed")] {
        let mut simulation = Simulation::new(1);
        let mut conversation = simulation.conversation();
        set_header(&mut conversation, "x-session-id", session);
        simulation.send_turns(&mut conversation, 1);
        conversation.messages()[0] = simulation.message("system");
        assert_eq!(simulation.next_turn(&mut conversation), expected);
    }
}

#[test]
fn second_turn_with_another_tool_needs_no_session() {
    let mut simulation = Simulation::new(1);
    let mut conversation = simulation.conversation();
    simulation.send_turns(&mut conversation, 1);
    conversation.tools().remove(2);
    assert_eq!(
        simulation.next_turn(&mut conversation),
        "tools_changed tools[2] removed"
    );
}

#[test]
fn questions_after_the_same_examples_are_no_turns() {
    let mut simulation = Simulation::new(1);
    let mut question = simulation.conversation();
    simulation.append_exchange(&mut question);
    // Questions after one, two and three examples.
    for repetitions in [1, 2, 1] {
        for _ in 0..repetitions {
            *question.messages().last_mut().unwrap() = simulation.message("user");
            assert_eq!(simulation.send(&question), None);
        }
        *question.messages().last_mut().unwrap() = simulation.message("user");
        simulation.append_exchange(&mut question);
    }
}

#[test]
fn small_change_is_not_blamed_for_an_eviction() {
    let mut simulation = Simulation::new(1);
    let mut conversation = simulation.conversation();
    simulation.send_turns(&mut conversation, 4);
    simulation.plant(Incident::ChangedLastInput, &mut conversation);
    simulation.plant(Incident::Eviction, &mut conversation);
    assert_eq!(simulation.next_turn(&mut conversation), "evicted");
}

#[test]
fn setting_is_not_blamed_beside_a_changed_tool() {
    let mut simulation = Simulation::new(1);
    let mut conversation = simulation.conversation();
    simulation.send_turns(&mut conversation, 4);
    simulation.plant(Incident::UnprintedSetting, &mut conversation);
    let expected = simulation.plant(Incident::ChangedTool, &mut conversation);
    assert_eq!(simulation.next_turn(&mut conversation), expected);
}

#[test]
fn template_that_drops_thoughts_is_no_eviction() {
    let mut simulation = Simulation::new(1);
    simulation.drops_thoughts = true;
    let mut conversation = simulation.conversation();
    simulation.send_turns(&mut conversation, 1);
    for (role, expected) in [("tool", ""), ("tool", ""), ("user", "unexplained")] {
        let mut answer = simulation.message("assistant");
        answer["reasoning"] = simulation.text();
        let input = simulation.message(role);
        conversation.messages().extend([answer, input]);
        assert_eq!(described(simulation.send(&conversation)), expected);
    }
}

#[test]
fn loss_after_a_new_system_message_is_no_eviction() {
    for (role, expected) in [
        ("tool", "evicted"),
        ("system", "unexplained"),
        ("developer", "unexplained"),
    ] {
        let mut simulation = Simulation::new(1);
        let mut conversation = simulation.conversation();
        simulation.send_turns(&mut conversation, 2);
        // If the template moves the message to the top, the turn reuses as little.
        simulation.caches[0].clear();
        let exchange = ["assistant", "tool", role].map(|role| simulation.message(role));
        conversation.messages().extend(exchange);
        assert_eq!(described(simulation.send(&conversation)), expected);
    }
}

#[test]
fn index_corrects_the_cause_and_stands_in_for_a_missing_count() {
    let mut simulation = Simulation::new(1);
    let body = RequestBody::parse(&simulation.conversation().request.to_string().into()).unwrap();
    let parts = PromptRequest::read(Api::Chat, &body, EngineKind::Vllm)
        .unwrap()
        .outline
        .parts;
    let pair = |location, best, chosen| TurnPair {
        previous: &parts,
        previous_length: TokenCount::Counted(4000),
        next: &parts,
        next_length: TokenCount::Counted(4100),
        reused: TokenCount::Counted(0),
        location,
        index: Some(IndexAnswer {
            queried: 4100,
            best: Some(best),
            chosen: Some(chosen),
            pulled: 0,
        }),
        block_tokens: Some(16),
    };
    assert_eq!(
        described(pair(TurnLocation::Detour, 4000, 0).loss()),
        "detour"
    );
    assert_eq!(
        described(pair(TurnLocation::Detour, 0, 0).loss()),
        "evicted"
    );
    assert_eq!(
        described(pair(TurnLocation::SameCache, 4000, 4000).loss()),
        "unexplained"
    );

    let mut estimated = pair(TurnLocation::SameCache, 0, 0);
    estimated.reused = TokenCount::Estimated(0);
    let loss = estimated.loss().unwrap();
    assert!(loss.estimated && loss.cause() == LossCause::Evicted);

    // Only a prefix was queried, and the engine has evicted the end.
    let mut partial = pair(TurnLocation::SameCache, 0, 0);
    partial.index = Some(IndexAnswer {
        queried: 2000,
        best: Some(4000),
        chosen: Some(4000),
        pulled: 0,
    });
    partial.reused = TokenCount::Counted(2400);
    assert_eq!(described(partial.loss()), "evicted");
    // Without the engine's count, nothing tells about that end.
    partial.index = Some(IndexAnswer {
        queried: 2000,
        best: Some(2000),
        chosen: Some(2000),
        pulled: 0,
    });
    partial.reused = TokenCount::Estimated(2000);
    assert_eq!(partial.loss(), None);

    let mut large_blocks = pair(TurnLocation::SameCache, 0, 0);
    large_blocks.index = None;
    large_blocks.block_tokens = None;
    large_blocks.reused = TokenCount::Counted(3 * 1056);
    assert_eq!(large_blocks.loss(), None);
}

#[test]
fn missing_events_are_no_eviction() {
    use v1::TrustState::{Live, Pending, Suspect};
    for state in [Pending, Suspect] {
        for tells_cached_tokens in [true, false] {
            let mut simulation = Simulation::new(1);
            simulation.streams = Some([state, Live]);
            simulation.tells_cached_tokens = tells_cached_tokens;
            let mut conversation = simulation.conversation();
            simulation.send_turns(&mut conversation, 4);
            let expected = simulation.plant(Incident::Detour, &mut conversation);
            assert_eq!(simulation.next_turn(&mut conversation), expected);
        }
    }
}

#[test]
fn flood_of_one_credential_displaces_only_its_own_turns() {
    const MAX_BYTES: usize = 32 << 10;
    let mut simulation = Simulation::new(1);
    simulation.turns.memory = TurnMemory::new(MAX_BYTES);
    let mut conversation = simulation.conversation();
    simulation.send_turns(&mut conversation, 20);
    assert!(
        simulation.turns.memory.bytes() < MAX_BYTES / 4,
        "only two turns are kept"
    );
    for _ in 0..100 {
        let mut flood = simulation.conversation();
        set_header(&mut flood, "authorization", "Bearer flood");
        simulation.send_turns(&mut flood, 1);
        assert!(simulation.turns.memory.bytes() <= MAX_BYTES);
    }
    let expected = simulation.plant(Incident::ChangedTool, &mut conversation);
    assert_eq!(simulation.next_turn(&mut conversation), expected);
}

#[test]
fn pulled_prefix_is_no_loss_although_the_response_has_no_hit() {
    for incident in [Incident::Detour, Incident::Departure] {
        for pulls in [false, true] {
            let mut simulation = Simulation::new(1);
            simulation.streams = Some([v1::TrustState::Live; 2]);
            simulation.tells_cached_tokens = false;
            let mut conversation = simulation.conversation();
            simulation.send_turns(&mut conversation, 5);
            simulation.plant(incident, &mut conversation);
            conversation.pulls = pulls;
            let loss = simulation.next_turn(&mut conversation);
            assert_eq!(loss.is_empty(), pulls, "{incident:?}: {loss}");
        }
    }
}

#[test]
fn failed_pull_is_named_in_place_of_the_move() {
    for incident in [Incident::Detour, Incident::Departure] {
        let mut simulation = Simulation::new(1);
        simulation.streams = Some([v1::TrustState::Live; 2]);
        let mut conversation = simulation.conversation();
        simulation.send_turns(&mut conversation, 5);
        simulation.plant(incident, &mut conversation);
        // The simulated engines count only their own prefix as cached.
        conversation.pulls = true;
        assert_eq!(simulation.next_turn(&mut conversation), "pull_failed");
    }
}
