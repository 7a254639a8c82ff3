//! Random logs with planted causes, and healthy logs in which text repeats. Each word is a token.

use clap::Parser;
use fastrand::Rng;
use futures_util::FutureExt;
use kvindex_client::{PromptTokens, v1};
use kvindex_testkit::seeds;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::io::Cursor;

use super::causes::Analysis;
use super::files::LogFiles;
use super::report::{RankedCause, Report, TokenAccount};
use super::tokenizer::Tokenizer;
use super::{RequestLog, words};
use crate::explain::ExplainArgs;

const TIMESTAMP: &str = "The system prompt changed: messages[].content changed";
const TOOL_ORDER: &str = "The tools changed: tools[] reordered";
const TRIM: &str = "An earlier message changed: messages[] removed";
const QUESTION_FIRST: &str = "Changing text came before shared text: messages[].content changed";
const TOOL_JSON: &str =
    "An earlier message changed: messages[].tool_calls[].function.arguments changed";
const SALT: &str = "A salt separated equal prefixes: cache_salt changed";

pub(super) const PLANTED: [&str; 6] =
    [TIMESTAMP, TOOL_ORDER, TRIM, QUESTION_FIRST, TOOL_JSON, SALT];

#[derive(Parser)]
struct Command {
    #[command(flatten)]
    explain: ExplainArgs,
}

fn arguments() -> ExplainArgs {
    Command::parse_from(["explain", "--prompts", "-"]).explain
}

pub(super) fn text(rng: &mut Rng, words: usize) -> String {
    (0..words).map(|_| format!("w{} ", rng.u8(..32))).collect()
}

pub(super) fn message(role: &str, content: &str) -> Value {
    json!({"role": role, "content": content})
}

fn tool_call(arguments: &str) -> Value {
    json!({"role": "assistant", "tool_calls": [{"function": {"name": "read", "arguments": arguments}}]})
}

/// Returns a log with one request on each line.
pub(super) fn json_lines(log: &[Value]) -> String {
    log.iter().map(|request| format!("{request}\n")).collect()
}

fn read(file: impl Into<Vec<u8>>) -> anyhow::Result<RequestLog> {
    let mut files = LogFiles::new(usize::MAX);
    files.read(Box::new(Cursor::new(file.into())), "log", false, None)?;
    RequestLog::new(files)
}

/// Analyses a file as the command does without a node, and checks that the report's parts add up.
pub(super) fn analyse_file(file: impl Into<Vec<u8>>) -> anyhow::Result<Report> {
    let arguments = arguments();
    let tokenizer = Tokenizer::counting_words(&arguments);
    let report = read(file)?.analyse(&tokenizer).now_or_never().unwrap()?;
    let account = &report.account;
    let causes: usize = account.causes.iter().map(|cause| cause.tokens).sum();
    let parts = account.new_tokens + account.rounding_tokens + causes + account.unexplained_tokens;
    assert_eq!(parts, account.computed_tokens, "{report:#?}");
    assert_eq!(parts + account.reusable_tokens, account.tokens);
    assert_eq!(causes, account.lost_tokens);
    Ok(report)
}

pub(super) fn analyse(log: &[Value]) -> Report {
    analyse_file(json_lines(log)).unwrap()
}

/// Analyses the requests `sent` as if an engine had turned them into these prompts.
fn analyse_prompts(sent: &[Value], prompts: &[v1::Prompt], block_size: usize) -> TokenAccount {
    let log = read(json_lines(sent)).unwrap();
    let mut analysis = Analysis::new(&log.requests, &log.turns);
    for (position, prompt) in prompts.iter().enumerate() {
        analysis.add(position, prompt, block_size);
    }
    analysis.finish()
}

fn prompts(log: &[Value]) -> Vec<v1::Prompt> {
    let requests = read(json_lines(log)).unwrap().requests.into_iter();
    let converted = requests.map(|request| words::prompt(&request.fields, &arguments().prompt));
    converted.map(|result| result.unwrap().prompt).collect()
}

fn causes(log: &[Value]) -> BTreeSet<String> {
    let ranked = analyse(log).account.causes.into_iter();
    ranked
        .map(|cause| {
            format!(
                "{}: {} {}",
                cause.title, cause.change.field, cause.change.edit
            )
        })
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

pub(super) fn four_applications(seed: u64, planted: &[&str]) -> Vec<Value> {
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
        let mut all = PLANTED;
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
    let healthy = analyse(&four_applications(seed, &[])).account;
    let broken = analyse(&four_applications(seed, &[TIMESTAMP, QUESTION_FIRST, SALT])).account;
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
        let few_shot: Vec<_> = few_shot.collect();
        let mut pool: Vec<_> = (0..12).map(|_| exchange(rng)).collect();
        let from_a_pool = (0..40).map(|_| {
            let mut messages = Vec::new();
            rng.shuffle(&mut pool);
            messages.extend(pool[..rng.usize(1..=3)].concat());
            messages.push(message("user", &text(rng, 60)));
            json!({"messages": messages})
        });
        let from_a_pool: Vec<_> = from_a_pool.collect();
        for (name, log, has_repeats) in [
            ("few-shot", few_shot, false),
            ("chats", chats(rng, &[]), false),
            ("chats, joined late", chats(rng, &[]).split_off(10), false),
            ("documents", questions_about_documents(rng, &[]), false),
            ("examples from a pool", from_a_pool, true),
            ("regenerated answers", retried, false),
            (
                "agents that read the same files",
                agents(rng, &[], 3),
                false,
            ),
        ] {
            let report = analyse(&log);
            let context = format!("{name}, seed {seed}: {report:#?}");
            assert!(report.account.causes.is_empty(), "{context}");
            assert_eq!(
                report.account.unexplained_tokens > 0,
                has_repeats,
                "{context}"
            );
            assert!(report.all_clear || has_repeats, "{context}");
        }
    }
}

fn exchange(rng: &mut Rng) -> [Value; 2] {
    ["user", "assistant"].map(|role| message(role, &text(rng, 100)))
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
                report.account.causes.is_empty() && !report.all_clear,
                "{corpus} {role}, seed {seed}: {report:#?}"
            );
        }
    }
}

/// Returns the requests of a batch job with `opening`, a changing text and `rules`. With
/// `is_repaired`, the rules come before the changing text.
fn batch_job(seed: u64, [opening, changing, rules]: [usize; 3], is_repaired: bool) -> Vec<Value> {
    let rng = &mut Rng::with_seed(seed);
    let opening = text(rng, opening);
    let rules = format!("Answer in JSON. {}", text(rng, rules));
    let ask = |_| {
        let length = rng.usize(changing / 2..=changing);
        let mut parts = [text(rng, length), rules.clone()];
        if is_repaired {
            parts.reverse();
        }
        json!({"messages": [message("user", &format!("{opening}{}", parts.concat()))]})
    };
    (0..40).map(ask).collect()
}

#[test]
fn fixed_text_of_any_length_is_quoted_with_the_gain_of_moving_it() {
    for seed in seeds(3, 100) {
        // Short rules, long documents, and a date in the first words.
        for lengths in [[190, 50, 45], [190, 50, 20], [2, 1500, 400], [0, 4, 60]] {
            let report = analyse(&batch_job(seed, lengths, false));
            let repaired = analyse(&batch_job(seed, lengths, true));
            let context = format!("{lengths:?}, seed {seed}: {}", report.text(200));
            assert!(repaired.all_clear, "{context}");
            let [cause] = &report.account.causes[..] else {
                panic!("{context}");
            };
            let gain = repaired.account.reusable_tokens - report.account.reusable_tokens;
            let saving = cause.saving.unwrap();
            // A word at the text's border can complete one more block.
            assert!(
                saving.abs_diff(gain) <= 40 * 16 && saving % 16 == 0,
                "{gain} {context}"
            );
            let saving = format!("would save about {saving} words");
            assert!(context.contains(&saving), "{context}");
            assert!(context.contains("Answer in JSON. w"), "{context}");
        }
    }
}

#[test]
fn fixed_text_counts_by_its_share_of_its_own_application() {
    let seed = kvindex_testkit::seed();
    let mut log = four_applications(seed, &[]);
    log.extend(batch_job(seed + 1, [190, 50, 45], false));
    assert_eq!(causes(&log), [QUESTION_FIRST.to_owned()].into());
    assert!(analyse(&batch_job(seed, [190, 1000, 20], false)).all_clear);
}

#[test]
fn fixed_text_is_found_although_another_application_has_it() {
    let seed = kvindex_testkit::seed();
    let faulty = batch_job(seed, [190, 50, 45], false);
    let mut stray = faulty[0].clone();
    stray["messages"]
        .as_array_mut()
        .unwrap()
        .insert(0, message("system", "Be brief."));
    let log = [
        faulty,
        batch_job(seed + 1, [190, 50, 45], true),
        vec![stray],
    ]
    .concat();
    assert_eq!(causes(&log), [QUESTION_FIRST.to_owned()].into());
}

#[test]
fn frequent_text_that_is_not_fixed_has_no_cause_and_no_all_clear() {
    let rng = &mut Rng::with_seed(kvindex_testkit::seed());
    let tasks = [(); 2].map(|()| text(rng, 45));
    let ask = |number: usize| {
        json!(format!(
            "Review {number}: {}{}",
            text(rng, 40),
            tasks[number % 2]
        ))
    };
    let report = analyse(&(0..40).map(ask).collect::<Vec<_>>());
    assert!(
        report.account.causes.is_empty() && !report.all_clear,
        "{report:#?}"
    );
}

#[test]
fn agent_that_appends_to_one_text_has_no_cause() {
    let rng = &mut Rng::with_seed(kvindex_testkit::seed());
    let envelope = text(rng, 100);
    let mut prompt = text(rng, 200);
    let step = |_| {
        prompt += &format!("{}{envelope}Thought:", text(rng, 40));
        json!(prompt)
    };
    assert!(analyse(&(0..12).map(step).collect::<Vec<_>>()).all_clear);
}

#[test]
fn one_record_for_each_conversation_gives_no_all_clear() {
    let log = chats(&mut Rng::with_seed(kvindex_testkit::seed()), &[TRIM]);
    let last_turns = &log[20..];
    let mut copies = last_turns.to_vec();
    copies
        .iter_mut()
        .for_each(|copy| copy["model"] = "other".into());
    for log in [last_turns.to_vec(), [last_turns, &copies].concat()] {
        let report = analyse(&log);
        let text = report.text(200);
        assert!(
            !report.all_clear && text.contains("Log every request"),
            "{text}"
        );
    }
}

/// Returns the requests of an agent that only appends, after `edit` has changed each history.
fn edited_agent(edit: impl Fn(usize, &mut Vec<Value>)) -> Vec<Value> {
    let rng = &mut Rng::with_seed(kvindex_testkit::seed());
    let mut messages = vec![
        message("system", &text(rng, 200)),
        message("user", "Fix it."),
    ];
    let mut log = Vec::new();
    for turn in 0..8 {
        edit(turn, &mut messages);
        log.push(json!({"messages": messages}));
        messages.extend([tool_call(&text(rng, 5)), message("tool", &text(rng, 300))]);
    }
    log
}

fn renew_ids(turn: usize, messages: &mut [Value]) {
    for (number, exchange) in messages[2..].chunks_mut(2).enumerate() {
        let id = format!("call-{turn}-{number}");
        exchange[0]["tool_calls"][0]["id"] = id.as_str().into();
        exchange[1]["tool_call_id"] = id.into();
    }
}

#[test]
fn words_give_no_all_clear_for_what_templates_move_or_print() {
    assert!(analyse(&edited_agent(|_, _| {})).all_clear);
    let with_reminders = |role| edited_agent(|_, messages| messages.push(message(role, "Hurry.")));
    for (log, note) in [
        (
            with_reminders("system"),
            "In line 1, `messages[2]` is a system or developer",
        ),
        (
            with_reminders("developer"),
            "In line 1, `messages[2]` is a system or developer",
        ),
        (
            edited_agent(|turn, messages| renew_ids(turn, messages)),
            "`messages[2].tool_calls[0].id` differs between lines 2 and 3.",
        ),
    ] {
        let report = analyse(&log);
        let text = report.text(400);
        assert!(!report.all_clear && text.contains(note), "{text}");
    }
}

#[test]
fn new_ids_are_the_cause_if_the_template_prints_them() {
    let sent = edited_agent(|turn, messages| renew_ids(turn, messages));
    let printed = json_lines(&sent).replace(r#""id":"#, r#""printed":"#);
    let rendered = printed
        .lines()
        .map(|line| serde_json::from_str(line).unwrap());
    let account = analyse_prompts(&sent, &prompts(&rendered.collect::<Vec<_>>()), 16);
    let cause = &account.causes[0];
    assert_eq!(
        (&*cause.change.field, cause.requests),
        ("messages[].tool_calls[].id", 6)
    );
    assert_eq!(account.unexplained_tokens, 0);
}

#[test]
fn largest_causes_and_unexplained_repeats_have_an_excerpt() {
    let seed = kvindex_testkit::seed();
    let causes = analyse(&four_applications(
        seed,
        &[TIMESTAMP, TOOL_ORDER, TRIM, QUESTION_FIRST],
    ));
    let excerpts = causes
        .account
        .causes
        .iter()
        .map(|cause| cause.excerpt.is_some());
    assert_eq!(excerpts.collect::<Vec<_>>(), [true, true, true, false]);

    let rng = &mut Rng::with_seed(seed);
    let document = format!("The manual says: {}", text(rng, 200));
    let log = [300, 500].map(|before| json!(format!("{}! {document}", text(rng, before))));
    let text = analyse(&log).text(200);
    assert!(
        text.contains("> repeat") && text.contains("The manual says: w"),
        "{text}"
    );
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
fn loss_of_a_chat_template_is_named_although_another_conversation_read_the_file() {
    let rng = &mut Rng::with_seed(kvindex_testkit::seed());
    let mut conversation = || {
        ["user", "assistant", "tool", "assistant", "user"]
            .map(|role| message(role, &text(rng, 300)))
    };
    let messages = conversation();
    let mut others = conversation();
    others[2] = messages[2].clone();
    let mut rendered = messages.clone();
    rendered[1] = message("assistant", "");
    let log =
        |last: &[Value]| [&messages[..3], &others[..3], last].map(|it| json!({"messages": it}));
    let account = analyse_prompts(&log(&messages), &prompts(&log(&rendered)), 16);
    let cause = &account.causes[0];
    assert_eq!(cause.title, "The chat template rewrote earlier turns");
    assert_eq!(cause.places.to_string(), "lines 1 and 3");
    assert!(cause.tokens >= 300 && cause.quote.is_some(), "{cause:?}");
}

#[test]
fn later_turns_are_recognized_in_each_combination_of_edits() {
    let rewrites: [fn(&str, &mut Rng) -> String; 4] = [
        |question, _| question.to_owned(),
        |question, _| format!("{question} Follow the rules."),
        |question, rng| format!("{} {question}", text(rng, 30)),
        |_, rng| text(rng, 15),
    ];
    for seed in seeds(2, 50) {
        let rng = &mut Rng::with_seed(seed);
        for (rewrite, kept_exchanges) in (0..4).flat_map(|it| [(it, 3), (it, usize::MAX)]) {
            // Three users share a system prompt. The open file follows each one's history.
            let system = message("system", &text(rng, 200));
            let files = [(); 3].map(|()| message("user", &text(rng, 700)));
            let mut histories = vec![Vec::<[Value; 2]>::new(); 3];
            let mut log = Vec::new();
            for user in (0..3).cycle().take(24) {
                let question = text(rng, 15);
                let history = &mut histories[user];
                let mut messages = vec![system.clone()];
                messages.extend(history[history.len().saturating_sub(kept_exchanges)..].concat());
                messages.extend([files[user].clone(), message("assistant", "Noted.")]);
                messages.push(message("user", &rewrites[rewrite](&question, rng)));
                log.push(json!({"messages": messages}));
                history.push([
                    message("user", &question),
                    message("assistant", &text(rng, 50)),
                ]);
            }
            let account = analyse(&log).account;
            let context = format!("{rewrite} {kept_exchanges}, seed {seed}: {account:#?}");
            let is_edit = |cause: &RankedCause| cause.title == "An earlier message changed";
            assert!(account.causes.iter().all(is_edit), "{context}");
            // An entirely rewritten question shows its conversation only from the fourth turn on.
            let turns = if rewrite == 3 { 5 } else { 7 };
            assert!(account.lost_tokens >= 3 * turns * 700, "{context}");
        }
    }
}

#[test]
fn conversations_that_share_inputs_are_not_turns_of_each_other() {
    for seed in seeds(10, 200) {
        let rng = &mut Rng::with_seed(seed);
        let mut start = vec![message("system", &text(rng, 200))];
        start.extend(exchange(rng));
        start.push(message("user", "Fix the bug."));
        let results = [300, 300, 300, 300, 3].map(|words| message("user", &text(rng, words)));
        let mut histories = vec![start; 6];
        let mut log = Vec::new();
        for turn in 0..48 {
            let messages = &mut histories[turn % 6];
            log.push(json!({"messages": messages}));
            messages.push(message("assistant", &text(rng, 40)));
            messages.push(rng.choice(&results).unwrap().clone());
        }
        // The log begins in the middle of all conversations.
        let report = analyse(&log[24..]);
        let is_quiet = report.account.causes.is_empty() && !report.coverage.is_newest_first;
        assert!(is_quiet, "seed {seed}: {report:#?}");
    }
}

#[test]
fn short_repeats_add_up_between_tools_and_between_the_fields_of_a_template() {
    let rng = &mut Rng::with_seed(kvindex_testkit::seed());
    let mut tools = [(); 8].map(|()| json!({"name": text(rng, 1), "description": text(rng, 60)}));
    let paragraphs = [(); 3].map(|()| text(rng, 80));
    let mut shuffled = Vec::new();
    let mut filled_in = Vec::new();
    for number in 0..12 {
        rng.shuffle(&mut tools);
        shuffled.push(json!({"tools": tools, "messages": [message("user", &text(rng, 20))]}));
        let letter = paragraphs.each_ref().map(|text| format!("{number} {text}"));
        filled_in.push(json!({"prompt": letter.concat()}));
    }
    assert_eq!(causes(&shuffled), [TOOL_ORDER.to_owned()].into());
    assert_eq!(analyse(&shuffled).account.causes[0].requests, 11);
    assert!(!analyse(&filled_in).all_clear);
}

#[test]
fn words_give_no_all_clear_if_a_setting_changes() {
    let mut log = chats(&mut Rng::with_seed(kvindex_testkit::seed()), &[]);
    log[23]["reasoning_effort"] = "high".into();
    let report = analyse(&log);
    let note = "`reasoning_effort` differs between lines 20 and 24.";
    assert!(
        !report.all_clear && report.text(200).contains(note),
        "{report:#?}"
    );
}

#[test]
fn handoff_names_the_system_prompt_and_the_tools() {
    let rng = &mut Rng::with_seed(kvindex_testkit::seed());
    let mut log = agents(rng, &[], 200);
    log.truncate(6);
    let system = message("system", &text(rng, 100));
    for request in &mut log[4..] {
        request["messages"][0] = system.clone();
        request["tools"].as_array_mut().unwrap().pop();
    }
    let text = analyse(&log).text(200);
    let expected = "1. The system prompt and the tools changed in 1 request";
    assert!(text.contains(expected), "{text}");
    let fields = "`messages[].content`: changed; `tools[]`: removed; compare lines 4 and 5";
    assert!(text.contains(fields), "{text}");
}

#[test]
fn no_repeat_of_96_tokens_is_dropped() {
    for seed in seeds(200, 5000) {
        let rng = &mut Rng::with_seed(seed);
        // A repeat seems longer by one token in one of 128 cases.
        for (length, is_counted) in [(96, true), (92, false)] {
            let mut ids = |count| (0..count).map(|_| rng.u32(..50_000)).collect::<Vec<_>>();
            let repeat = ids(length);
            let log =
                [200, 333].map(|before| json!([ids(before), repeat.clone(), ids(50)].concat()));
            let report = analyse(&log);
            let found = report.account.unexplained_tokens;
            assert_eq!(found >= length, is_counted, "seed {seed}: {found}");
            assert_eq!(report.all_clear, !is_counted, "seed {seed}");
        }
    }
}

#[test]
fn unexplained_repeats_get_a_pair_of_lines_and_no_verdict() {
    let rng = &mut Rng::with_seed(kvindex_testkit::seed());
    let ids = |prompt: &v1::Prompt| {
        json!(kvindex_core::query::Tokens::LeBytes(&prompt.token_ids_le).to_vec())
    };
    let log: Vec<_> = prompts(&chats(rng, &[TRIM])).iter().map(ids).collect();
    let text = analyse(&log).text(1000);
    assert!(
        text.contains("; compare lines ") && text.contains("cannot tell why"),
        "{text}"
    );
    assert!(
        !text.contains("no change") && !text.contains("words"),
        "{text}"
    );
}

#[test]
fn text_without_spaces_has_words() {
    let rng = &mut Rng::with_seed(kvindex_testkit::seed());
    let chinese: String = (0..600).map(|_| rng.char('\u{4e00}'..'\u{5e00}')).collect();
    let minified = json!(
        (0..300)
            .map(|_| json!({"n": rng.u32(..)}))
            .collect::<Vec<_>>()
    );
    for manual in [chinese, minified.to_string()] {
        let ask = |minute| json!({"messages": [message("system", &format!("09:0{minute}{manual}")), message("user", "?")]});
        let log: Vec<_> = (0..5).map(ask).collect();
        assert_eq!(causes(&log), [TIMESTAMP.to_owned()].into());
    }
}

#[test]
fn words_ignore_what_templates_ignore() {
    let request = |id: u32, content: Value| {
        let call = json!({"id": id.to_string(), "function": {"name": "read", "arguments": "{}"}});
        json!({
            "system": [{"type": "text", "text": format!("x-anthropic-billing-header: {id}")}],
            "temperature": id,
            "messages": [{"role": "user", "content": content}, {"role": "assistant", "tool_calls": [call]}],
        })
    };
    let marked = json!([{"type": "text", "text": "Why?", "cache_control": {"type": "ephemeral"}}]);
    let found = prompts(&[
        request(1, "Why?".into()),
        request(2, marked),
        request(1, "Why ?".into()),
    ]);
    assert!(found[0] == found[1] && found[0] != found[2]);
}

#[test]
fn name_of_a_function_counts_but_not_that_of_a_message() {
    let request = |author: &str, function: &str| {
        let call = json!({"function": {"name": function, "arguments": "{}"}});
        json!({"messages": [{"role": "assistant", "name": author, "tool_calls": [call]}]})
    };
    let found = prompts(&[
        request("a", "read"),
        request("b", "read"),
        request("a", "write"),
    ]);
    assert!(found[0] == found[1] && found[0] != found[2]);
}

#[test]
fn shared_text_below_a_block_is_rounding() {
    let rng = &mut Rng::with_seed(kvindex_testkit::seed());
    let system = message("system", &text(rng, 240));
    let ask = |number| json!({"messages": [system, message("user", &format!("{number} {}", text(rng, 200)))]});
    let log: Vec<_> = (0..11).map(ask).collect();
    // The shared text also has two roles, and the space after the system prompt.
    for (block_size, reusable) in [(784, 0), (64, 192), (1, 243)] {
        let account = analyse_prompts(&log, &prompts(&log), block_size);
        assert!(
            account.reusable_tokens.abs_diff(10 * reusable) <= 1,
            "{account:?}"
        );
        let shared = account.reusable_tokens + account.rounding_tokens;
        assert!(shared.abs_diff(2430) <= 1, "{account:?}");
    }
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
        let report = analyse_prompts(&[json!([1]), json!([2])], &[first(), second], 64);
        assert_eq!(
            (report.reusable_tokens, report.lost_tokens),
            (reusable, lost)
        );
    }
}
