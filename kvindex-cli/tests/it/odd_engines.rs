//! Test of engines that send unexpected messages: `kvindex workers` shows the reason, and the log
//! has one line for it.

use kvindex_testkit::engine::EventSocket;
use kvindex_testkit::wait;

use crate::node::{Folder, KVINDEX};

/// The frames of a message.
type Message = Vec<Vec<u8>>;

/// Returns an engine's message by its number.
type Sends = fn(u64) -> Message;

/// Returns a payload with one event, given as bytes.
fn batch(event: &[u8]) -> Vec<u8> {
    [&[0x93, 0, 0x91][..], event, &[0]].concat()
}

/// `["BlockRemoved", [1]]`
const REMOVED: &[u8] = b"\x92\xacBlockRemoved\x91\x01";

/// An event that is packed as bytes once more.
const PACKED: &[u8] = b"\xc4\x03\x92\xa1x";

/// `{"type": "ECRemoved", "mm_hashes": []}`
const ENCODER: &[u8] = b"\x82\xa4type\xa9ECRemoved\xa9mm_hashes\x90";

/// `["BlockStored", [1], nil, [1, 2], 2]`
const STORED: &[u8] = b"\x95\xabBlockStored\x91\x01\xc0\x92\x01\x02\x02";

fn numbered(number: u64, payload: Vec<u8>) -> Message {
    vec![Vec::new(), number.to_be_bytes().into(), payload]
}

/// Name, messages, expected state and reason of the stream, and expected log line.
const CASES: [(&str, Sends, &str, &str, &str); 10] = [
    (
        "payload",
        |_| vec![batch(REMOVED)],
        "pending",
        "messages cannot be read",
        "topic, 8-byte number",
    ),
    (
        "no-number",
        |_| vec![vec![], batch(REMOVED)],
        "pending",
        "cannot be read",
        "topic, 8-byte number",
    ),
    (
        "no-topic",
        |n| numbered(n, batch(REMOVED))[1..].into(),
        "pending",
        "cannot be read",
        "frames=2",
    ),
    (
        "text",
        |_| vec![vec![], b"12".into(), batch(REMOVED)],
        "pending",
        "cannot be read",
        "8-byte number",
    ),
    (
        "json",
        |n| numbered(n, b"[1, []]".into()),
        "partial",
        "could not be read",
        "event batch skipped",
    ),
    (
        "packed",
        |n| numbered(n, batch(PACKED)),
        "suspect",
        "could not be read",
        "cannot decode event",
    ),
    (
        "encoder",
        |n| numbered(n, batch(ENCODER)),
        "live",
        "not about KV blocks",
        "event=\"ECRemoved\"",
    ),
    (
        "rank",
        |n| numbered(n, b"\x93\x00\x90\x07".into()),
        "live",
        "another data-parallel rank",
        "rank=7",
    ),
    (
        "ranks",
        |n| numbered(n / 2, vec![0x93, 0, 0x90, u8::from(n % 2 == 1)]),
        "live",
        "several data-parallel ranks",
        "several dp ranks",
    ),
    (
        "size",
        |n| numbered(n, batch(STORED)),
        "live",
        "",
        "announced=2 registered=16",
    ),
];

#[test]
fn unexpected_messages_give_a_reason_and_one_log_line() {
    let folder = Folder::new("odd-engines");
    let log = folder.file("log");
    let node = KVINDEX.serve_with_log(&[], &log);

    let mut engines = Vec::new();
    for (name, ..) in CASES {
        let engine = EventSocket::start();
        let endpoint = engine.endpoint();
        let label = ["--label", "kvindex.io/block-size=16"];
        node.ok(&[
            &["register", name, "--model", "m", "--endpoint", &endpoint][..],
            &label,
        ]
        .concat());
        engine.wait_for_subscriber_blocking();
        engines.push(engine);
    }
    for number in 0..20 {
        for (engine, (_, sends, ..)) in engines.iter().zip(CASES) {
            engine.send_frames(&sends(number));
        }
    }

    for (name, _, state, reason, line) in CASES {
        wait::until_blocking(format!("{name} is {state}"), || {
            let listed = node.json(&["workers"]);
            let workers = listed["workers"].as_array().unwrap();
            let worker = workers
                .iter()
                .find(|worker| worker["worker_id"] == name)
                .unwrap();
            let trust = &worker["streams"][0]["trust"];
            let found = trust["reason"].as_str().unwrap_or_default();
            let is_expected = trust["state"] == state
                && found.contains(reason)
                && found.is_empty() == reason.is_empty();
            if is_expected {
                Ok(())
            } else {
                Err(trust.clone())
            }
        });
        let log = std::fs::read_to_string(&log).unwrap();
        let stream = format!("stream={name}/");
        let warned: Vec<&str> = log
            .lines()
            .filter(|line| line.contains(" WARN ") && line.contains(&stream))
            .collect();
        assert!(
            matches!(warned[..], [one] if one.contains(line)),
            "{name}: {warned:#?}"
        );
    }
}
