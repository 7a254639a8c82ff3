//! The same requests in the layouts and shapes of real log files.

use fastrand::Rng;
use flate2::{Compression, write::GzEncoder};
use kvindex_testkit::seeds;
use serde_json::{Value, json};
use std::io::Write;

use super::causes_test::{
    PLANTED, analyse, analyse_file, four_applications, json_lines, message, text,
};
use super::coverage::Numbering;
use super::files::LogFiles;
use super::report::Report;

type Layout = fn(&[Value]) -> Vec<u8>;
type Wrapper = fn(&Value) -> Value;

const LAYOUTS: [Layout; 7] = [
    |log| json_lines(log).into(),
    |log| format!("\u{feff}{}", json_lines(log).replace('\n', "\r\n\r\n")).into(),
    |log| json_lines(log).replace('\n', "").into(),
    |log| indented(log).into(),
    |log| json!(log).to_string().into(),
    |log| format!("{:#}", json!(log)).into(),
    |log| vllm_log(log).into(),
];

const WRAPPERS: [Wrapper; 4] = [
    Value::clone,
    |body| json!({"custom_id": "a", "url": "/v1/chat/completions", "body": body}),
    |body| json!({"request": {"method": "POST", "body": body}}),
    |body| json!({"request": "POST /v1/chat/completions", "body": body.to_string()}),
];

fn indented(log: &[Value]) -> String {
    log.iter().map(|record| format!("{record:#}\n")).collect()
}

fn vllm_log(log: &[Value]) -> String {
    let start = "[pod/vllm-0] (APIServer pid=1) INFO 01-01 09:00:00 [request_logger.py:84]";
    let lines = |body| format!("{start} Request 1 JSON body: {body}\n{start} Received request 1\n");
    log.iter().map(lines).collect()
}

/// Compresses the halves of a file one by one, as `cat a.gz b.gz` would join them.
fn gzip(file: &[u8]) -> Vec<u8> {
    let member = |half: &[u8]| {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
        encoder.write_all(half).unwrap();
        encoder.finish().unwrap()
    };
    file.chunks(file.len() / 2 + 1).flat_map(member).collect()
}

fn figures(report: &Report) -> (usize, usize, Vec<(&str, usize)>) {
    let account = &report.account;
    let causes = account.causes.iter().map(|it| (it.title, it.tokens));
    (account.requests, account.reusable_tokens, causes.collect())
}

/// Returns the turns of one chat.
fn chat(turns: usize) -> Vec<Value> {
    let rng = &mut Rng::with_seed(kvindex_testkit::seed());
    let roles = ["user", "assistant"].repeat(turns).into_iter();
    let messages: Vec<_> = roles.map(|role| message(role, &text(rng, 5))).collect();
    let turn = |number: usize| json!({"model": "m", "messages": messages[..=2 * number]});
    (0..turns).map(turn).collect()
}

#[test]
fn order_layout_and_wrappers_do_not_hide_a_cause() {
    for seed in seeds(14, 400) {
        let rng = &mut Rng::with_seed(seed);
        let mut log = four_applications(seed, &[rng.choice(PLANTED).unwrap()]);
        let plain = analyse(&log);
        let is_reversed = rng.bool();
        if is_reversed {
            log.reverse();
        }
        let mut wrapped = |body| rng.choice(WRAPPERS).unwrap()(body);
        let records: Vec<_> = log.iter().map(&mut wrapped).collect();
        let mut file = LAYOUTS[seed as usize % LAYOUTS.len()](&records);
        if rng.bool() {
            file = gzip(&file);
        }
        let report = analyse_file(file).unwrap();
        assert_eq!(figures(&report), figures(&plain), "seed {seed}");
        assert_eq!(report.coverage.is_newest_first, is_reversed, "seed {seed}");
        assert_eq!(report.coverage.skipped.lines, 0, "seed {seed}");
        assert!(!report.all_clear, "seed {seed}");
    }
}

#[test]
fn records_are_named_by_their_first_line_or_else_by_their_position() {
    let log = [chat(1), vec![json!({})]].concat();
    for (file, numbering, expected) in [
        (indented(&log), Numbering::Line, "line 10: has no prompt"),
        (
            json!(log).to_string(),
            Numbering::Record,
            "record 2: has no prompt",
        ),
    ] {
        let coverage = analyse_file(file).unwrap().coverage;
        assert_eq!(coverage.numbering, numbering);
        let first = coverage.skipped.first().unwrap();
        assert!(first.starts_with(expected), "{first}");
    }
}

#[test]
fn damaged_record_costs_no_other() {
    let log = chat(3);
    for layout in [json_lines, indented, vllm_log] {
        let [first, damaged, last] = [0, 1, 2].map(|number| layout(&log[number..=number]));
        for cut in damaged.find('{').unwrap() + 1..damaged.rfind('}').unwrap() {
            let report = analyse_file(format!("{first}{}\n{last}", &damaged[..cut])).unwrap();
            let counts = (report.account.requests, report.coverage.skipped.lines);
            assert_eq!(counts, (2, 1), "{}", &damaged[..cut]);
        }
    }
}

#[test]
fn cut_gzip_file_keeps_the_records_before_the_cut() {
    let file = gzip(json_lines(&chat(20)).as_bytes());
    for cut in file.len() * 3 / 4..file.len() {
        let report = analyse_file(&file[..cut]).unwrap();
        assert!(report.account.requests >= 10, "{cut}");
        assert!(report.text(80).contains("log is cut short"), "{cut}");
    }
    assert_eq!(
        analyse_file(&file[..file.len() - 8])
            .unwrap()
            .account
            .requests,
        20
    );
}

#[test]
fn marked_utf16_is_read_also_if_it_is_compressed() {
    let log = json_lines(&chat(4));
    let expected = analyse_file(log.clone()).unwrap();
    let marked = format!("\u{feff}{}", log.replace('\n', "\r\n"));
    let utf16: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
    for file in [gzip(&utf16), utf16, marked.into_bytes()] {
        assert_eq!(figures(&analyse_file(file).unwrap()), figures(&expected));
    }
}

#[test]
fn log_ends_where_it_would_exceed_the_memory() {
    let log = json_lines(&chat(2)).repeat(20_000);
    let mut files = LogFiles::new(64 << 20);
    for name in ["first", "second"] {
        let file = Box::new(std::io::Cursor::new(log.clone()));
        files.read(file, name, true, None).unwrap();
    }
    let (requests, coverage) = files.finish().unwrap();
    assert!(requests.len() > 100, "{}", requests.len());
    let place = format!("line {} of first", requests.len() + 1);
    assert_eq!(coverage.first_unread, Some(place));
    assert!(!coverage.supports_all_clear());
}

#[test]
fn oversized_requests_are_skipped_with_their_limit() {
    let message = json!({"role": "user", "content": "a b c d"});
    for (request, limit) in [
        (json!({"messages": vec![message; 5000]}).to_string(), "4096"),
        (format!("[{}0]", "0,".repeat(5_000_000)), "4194304"),
    ] {
        let error = analyse_file(request).unwrap_err().to_string();
        assert!(error.contains(limit) && !error.contains("jq"), "{error}");
    }
}

#[test]
fn other_encodings_are_named() {
    let with_text = |text: &[u8]| [br#"{"prompt": ""#, text, br#""}"#].concat();
    for (file, name) in [
        (b"{\0}\0\n\0".to_vec(), "iconv"),
        (with_text(b"\xc4\xe3\xba\xc3"), "GBK"),
        // The second byte of this character is a backslash.
        (with_text(b"\x81\x5c!"), "GBK"),
    ] {
        let error = analyse_file(file).unwrap_err().to_string();
        assert!(error.contains(name) && !error.contains("jq"), "{error}");
    }
}

#[test]
fn all_clear_needs_nine_tenths_of_the_records_and_of_the_bytes() {
    let healthy = json_lines(&chat(18));
    let long = json!({"prompt": "a".repeat(healthy.len() / 8), "previous_response_id": "r"});
    for (rest, expected) in [
        ("{}\n".repeat(2), true),
        ("{}\n".repeat(3), false),
        (long.to_string(), false),
    ] {
        let report = analyse_file(format!("{healthy}{rest}")).unwrap();
        assert_eq!(report.all_clear, expected, "{report:#?}");
        assert_eq!(report.coverage.is_sufficient(), expected);
    }
    assert!(!analyse(&chat(1)).all_clear);
}

#[test]
fn record_that_would_be_misread_is_refused_with_its_field() {
    let messages = json!([message("user", "Hello")]);
    let tools = json!([{"type": "function", "function": {"name": "read", "parameters": {}}}]);
    let whole = json!({"messages": messages, "tools": tools});
    for (record, field) in [
        (
            json!({"messages": messages, "model_parameters": {"tools": tools}}),
            "model_parameters.tools",
        ),
        (
            json!({"messages": messages, "tools": [], "kwargs": {"a": {"tools": [{"type": "web"}]}}}),
            "kwargs.a.tools",
        ),
        (
            json!({"messages": messages, "params": json!({"tools": tools}).to_string()}),
            "params.tools",
        ),
        (
            json!({"messages": messages, "available_tools": tools}),
            "available_tools",
        ),
        (
            json!({"messages": messages, "tools": tools.to_string()}),
            "tools",
        ),
        (
            json!({"messages": messages, "extra_body": {"cache_salt": "s"}}),
            "extra_body.cache_salt",
        ),
        (
            json!({"messages": messages, "system_prompt": "Help."}),
            "system_prompt",
        ),
        (json!({"input": whole.to_string()}), "input"),
        (json!({"prompt": messages.to_string()}), "prompt"),
        (json!({"input": whole}), "input.messages"),
        (json!({"input": messages.to_string()[..30]}), "input"),
        (json!({"input": "Why?", "history": messages}), "history"),
        (
            json!({"text": "INFO", "record": {"extra": {"body": whole}}}),
            "record.extra.body.messages",
        ),
        (
            json!({"obj": {"text": null, "input_ids": [1]}}),
            "obj.input_ids",
        ),
        (
            json!({"request_body": whole.to_string()}),
            "request_body.messages",
        ),
    ] {
        let error = analyse_file(record.to_string()).unwrap_err().to_string();
        let has_remedy = error.contains("Get a request log");
        assert!(
            error.contains(&format!("`{field}`")) && has_remedy,
            "{error}"
        );
    }
    for harmless in [
        json!({"messages": messages, "copy": {"messages": messages}, "output": [message("assistant", "Hi")]}),
        json!({"messages": messages, "metadata": {"system": "billing"}}),
        json!({"messages": messages, "tools": tools, "response": {"tools": tools}}),
        json!({"messages": messages, "response": {"tool_calls": [{"function": {"name": "read"}}]}}),
        json!({"prompt": r#"{"order": 7}"#}),
    ] {
        analyse_file(harmless.to_string()).unwrap();
    }
}
