//! Random logs with planted causes, and healthy logs in which text repeats. Each word is a token.
#![allow(clippy::unwrap_used)]

use fastrand::Rng;
use kvindex_client::{PromptTokens, v1};
use kvindex_testkit::seeds;
use serde_json::{Value, json};
use std::collections::BTreeSet;

use super::causes::Analysis;
use super::history::hash;
use super::report::Report;
use crate::explain::changes::ComparedRequest;

const TIMESTAMP: &str = "The system prompt changed: messages[].content changed";
const TOOL_ORDER: &str = "The tools changed: tools[] reordered";
const TRIM: &str = "An earlier message changed: messages[] removed";
const QUESTION_FIRST: &str = "Changing text came before shared text: messages[].content changed";
const TOOL_JSON: &str =
    "An earlier message changed: messages[].tool_calls[].function.arguments changed";
const SALT: &str = "A salt separated equal prefixes: cache_salt changed";

fn text(rng: &mut Rng, words: usize) -> String {
    (0..words).map(|_| format!("w{} ", rng.u8(..32))).collect()
}

fn message(role: &str, content: &str) -> Value {
    json!({"role": role, "content": content})
}

fn tool_call(arguments: &str) -> Value {
    json!({"role": "assistant", "tool_calls": [{"function": {"name": "read", "arguments": arguments}}]})
}

fn prompt(request: &Value) -> v1::Prompt {
    let rendered = format!("{} {}", request["tools"], request["messages"]);
    let words = rendered.split([' ', '"']);
    let tokens: Vec<u32> = words.map(|word| hash(word) as u32).collect();
    v1::Prompt {
        cache_salt: request["cache_salt"].as_str().map(str::to_owned),
        ..PromptTokens::new("m", &tokens).message().clone()
    }
}

fn analyse(log: &[Value]) -> Report {
    let mut analysis = Analysis::default();
    for (line, request) in (1..).zip(log) {
        let fields = ComparedRequest::read(&request.to_string(), None).unwrap();
        analysis.add(line, &prompt(request), None, Some(fields));
    }
    analysis.finish()
}

fn causes(log: &[Value]) -> BTreeSet<String> {
    let ranked = analyse(log).causes.into_iter();
    ranked
        .map(|cause| format!("{}: {} {}", cause.title, cause.field, cause.edit))
        .collect()
}

/// Returns the interleaved requests of four chats with one system prompt.
fn chats(rng: &mut Rng, planted: &[&str]) -> Vec<Value> {
    let system = text(rng, 500);
    let mut histories = vec![vec![message("system", &system)]; 4];
    let mut log = Vec::new();
    for number in 0..24 {
        let messages = &mut histories[number % 4];
        messages.push(message("user", &text(rng, 150)));
        if planted.contains(&TIMESTAMP) {
            messages[0] = message("system", &format!("It is 09:{number:02}. {system}"));
        }
        if planted.contains(&TRIM) && messages.len() > 6 {
            messages.drain(1..3);
        }
        log.push(json!({"messages": messages}));
        if planted.contains(&SALT) {
            log[number]["cache_salt"] = format!("user-{}", number % 4).into();
        }
        messages.push(message("assistant", &text(rng, 50)));
    }
    log
}

/// Returns the requests of four agents, which read from the same `file_count` files.
fn agents(rng: &mut Rng, planted: &[&str], file_count: usize) -> Vec<Value> {
    let system = message("system", &text(rng, 400));
    let files: Vec<_> = (0..file_count).map(|_| text(rng, 300)).collect();
    let mut tools = ["read", "write", "run"]
        .map(|name| json!({"function": {"name": name, "description": text(rng, 40)}}));
    let mut log = Vec::new();
    for task in 0..4 {
        let mut messages = vec![system.clone(), message("user", &format!("Fix bug {task}"))];
        for turn in 0..6 {
            if planted.contains(&TOOL_ORDER) && rng.bool() {
                rng.shuffle(&mut tools);
            }
            log.push(json!({"tools": tools, "messages": messages}));
            if planted.contains(&TOOL_JSON) && turn > 0 {
                messages[2 * turn] = tool_call("{}");
            }
            let file = rng.usize(..file_count);
            messages.extend([
                tool_call(&format!("{{ {file} }}")),
                message("tool", &files[file]),
            ]);
        }
    }
    log
}

fn questions_about_documents(rng: &mut Rng, planted: &[&str]) -> Vec<Value> {
    let system = message("system", &text(rng, 100));
    let documents = [(); 3].map(|()| text(rng, 900));
    let ask = |number: usize| {
        let mut parts = [documents[rng.usize(..3)].clone(), text(rng, 8 + number)];
        if planted.contains(&QUESTION_FIRST) {
            parts.reverse();
        }
        json!({"messages": [system, message("user", &parts.concat())]})
    };
    (0..24).map(ask).collect()
}

fn four_applications(seed: u64, planted: &[&str]) -> Vec<Value> {
    let rng = &mut Rng::with_seed(seed);
    let (of_first_chat, others): (Vec<&str>, Vec<&str>) =
        planted.iter().partition(|cause| **cause == TIMESTAMP);
    [
        chats(rng, &of_first_chat),
        chats(rng, &others),
        agents(rng, planted, 200),
        questions_about_documents(rng, planted),
    ]
    .concat()
}

#[test]
fn three_planted_causes_are_named_and_no_other() {
    for seed in seeds(10, 200) {
        let mut all = [TIMESTAMP, TOOL_ORDER, TRIM, QUESTION_FIRST, TOOL_JSON, SALT];
        Rng::with_seed(seed).shuffle(&mut all);
        let planted = &all[..3];
        let expected = planted.iter().map(ToString::to_string).collect();
        assert_eq!(
            causes(&four_applications(seed, planted)),
            expected,
            "seed {seed}"
        );
    }
}

#[test]
fn estimated_cost_is_near_the_gain_of_the_repair() {
    let seed = kvindex_testkit::seed();
    let healthy = analyse(&four_applications(seed, &[]));
    let broken = analyse(&four_applications(seed, &[TIMESTAMP, QUESTION_FIRST, SALT]));
    let gain = healthy.reusable_tokens - broken.reusable_tokens;
    assert!(
        broken.lost_tokens.abs_diff(gain) < gain / 8,
        "{gain}: {broken:#?}"
    );
}

#[test]
fn healthy_traffic_has_no_cause() {
    for seed in seeds(3, 100) {
        let rng = &mut Rng::with_seed(seed);
        let mut retried = Vec::new();
        for request in chats(rng, &[]) {
            let mut regenerated = request.clone();
            if let [_, .., answer, _] = &mut regenerated["messages"].as_array_mut().unwrap()[..] {
                *answer = message("assistant", &text(rng, 50));
            }
            retried.extend([request.clone(), request, regenerated]);
        }
        let examples = ["user", "assistant"].repeat(4).into_iter();
        let examples: Vec<_> = examples.map(|role| message(role, &text(rng, 80))).collect();
        let few_shot = (0..20).map(|_| {
            let messages = [&examples[..], &[message("user", &text(rng, 60))]].concat();
            json!({"messages": messages})
        });
        for (name, log) in [
            ("few-shot", few_shot.collect()),
            ("four applications", four_applications(seed, &[])),
            ("retries", retried),
            ("agents that read the same files", agents(rng, &[], 3)),
        ] {
            let report = analyse(&log);
            assert_eq!(
                report.lost_tokens + report.overlap_tokens,
                0,
                "{name}, seed {seed}: {report:#?}"
            );
        }
    }
}

#[test]
fn overlapping_documents_are_no_edit() {
    for seed in seeds(3, 100) {
        let rng = &mut Rng::with_seed(seed);
        for (corpus, role) in [(6, "user"), (40, "user"), (6, "system"), (40, "system")] {
            let mut documents: Vec<_> = (0..corpus)
                .map(|number| text(rng, 120 + 60 * (number % 6)))
                .collect();
            let ask = |_| {
                rng.shuffle(&mut documents);
                json!({"messages": [message(role, &documents[..3].concat()), message("user", &text(rng, 20))]})
            };
            let report = analyse(&(0..40).map(ask).collect::<Vec<_>>());
            assert!(
                report.causes.is_empty() && report.overlap_tokens > 0,
                "{corpus} {role}, seed {seed}: {report:#?}"
            );
        }
    }
}

#[test]
fn timestamp_is_named_beside_a_busier_search_application() {
    let rng = &mut Rng::with_seed(kvindex_testkit::seed());
    let mut documents = [(); 8].map(|()| text(rng, 300));
    let manual = text(rng, 600);
    let ask = |number| {
        rng.shuffle(&mut documents);
        let system = match number % 5 {
            0 => format!("It is 09:{number:02}. {manual}"),
            _ => documents[..3].concat(),
        };
        json!({"messages": [message("system", &system), message("user", &text(rng, 20))]})
    };
    assert_eq!(
        causes(&(0..50).map(ask).collect::<Vec<_>>()),
        [TIMESTAMP.to_owned()].into()
    );
}

#[test]
fn timestamp_before_few_shot_examples_is_named() {
    let rng = &mut Rng::with_seed(kvindex_testkit::seed());
    let [task, example] = [(); 2].map(|()| text(rng, 300));
    let ask = |number| {
        let first = message("user", &format!("It is 09:{number:02}. {task}"));
        json!({"messages": [first, message("assistant", &example), message("user", &text(rng, 20))]})
    };
    assert_eq!(
        causes(&(0..8).map(ask).collect::<Vec<_>>()),
        [QUESTION_FIRST.to_owned()].into()
    );
}

#[test]
fn chat_template_that_drops_earlier_text_is_named() {
    let rng = &mut Rng::with_seed(kvindex_testkit::seed());
    let messages = ["user", "assistant", "tool", "assistant", "user"]
        .map(|role| message(role, &text(rng, 300)));
    let mut rendered = messages.clone();
    rendered[1] = message("assistant", "");
    let mut analysis = Analysis::default();
    for (line, sent, rendered) in [
        (1, &messages[..3], &messages[..3]),
        (2, &messages, &rendered),
    ] {
        let fields = ComparedRequest::read(&json!({"messages": sent}).to_string(), None);
        analysis.add(
            line,
            &prompt(&json!({"messages": rendered})),
            None,
            fields.ok(),
        );
    }
    assert_eq!(
        analysis.finish().causes[0].title,
        "The chat template rewrote earlier turns"
    );
}

#[test]
fn model_adapter_salt_and_images_are_part_of_a_prefix() {
    let with_image = |identifier: &str| {
        let mut prompt = PromptTokens::new("m", &(0..1000).collect::<Vec<_>>())
            .message()
            .clone();
        prompt.items.push(v1::PromptItem {
            identifier: identifier.into(),
            offset: 800,
            length: 200,
        });
        prompt
    };
    let first = || with_image("cat");
    for (second, reusable, lost) in [
        (first(), 960, 0),
        (with_image("dog"), 768, 0),
        (
            v1::Prompt {
                model: "other".into(),
                ..first()
            },
            0,
            0,
        ),
        (
            v1::Prompt {
                lora_name: Some("sql".into()),
                ..first()
            },
            0,
            0,
        ),
        (
            v1::Prompt {
                cache_salt: Some("s".into()),
                ..first()
            },
            0,
            960,
        ),
    ] {
        let mut analysis = Analysis::default();
        analysis.add(1, &first(), Some(64), None);
        analysis.add(2, &second, Some(64), None);
        let report = analysis.finish();
        assert_eq!(
            (report.reusable_tokens, report.lost_tokens),
            (reusable, lost)
        );
    }
}
