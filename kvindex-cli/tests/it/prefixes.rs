//! Tests of looking into an index that another router queries: `prefixes`, and the hashes that
//! commands print.

use kvindex_testkit::http::Request;
use kvindex_testkit_node::{Finished, ServerProcess};
use serde_json::json;

use crate::node::unwrapped;
use crate::round_trip::{filled, tokens};

/// Starts a node on which `a` has 3 blocks and `b` has the first of them. A router has queried
/// prompts of 1 and 4 blocks.
fn queried() -> ServerProcess {
    let node = filled(&[]);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    for tokens in [16, 64, 16, 64] {
        let token_ids: Vec<u32> = (0..tokens).collect();
        let query = json!({"prompt": {"model": "llama", "token_ids": token_ids}});
        let request = Request::post(format!("{}/v1/match", node.url)).json(&query);
        assert_eq!(runtime.block_on(request.send()).status, 200);
    }
    node
}

/// Returns the hash that `match` prints for the first blocks of the prompt.
fn matched_hash(node: &ServerProcess, blocks: u32) -> String {
    let out = node.ok(&["match", "--tokens", &tokens(blocks)]);
    let mut lines = out.lines();
    let hash = lines.find_map(|line| line.strip_prefix("longest match: prefix "));
    hash.unwrap_or_else(|| panic!("{out}")).to_owned()
}

#[test]
fn prefixes_have_their_holders_and_the_hash_that_match_prints() {
    let node = queried();
    let out = node.ok(&["prefixes"]);
    for (blocks, length, holders) in [(1, "16", "llama a, b"), (4, "48", "llama a")] {
        let start = format!("{} {length} ", matched_hash(&node, blocks));
        let row = out
            .lines()
            .map(unwrapped)
            .find(|row| row.starts_with(&start));
        assert!(
            row.is_some_and(|row| row.ends_with(holders)),
            "{start}: {out}"
        );
    }
    let summary = "device caches: 64 tokens, 48 distinct; 25 % are duplicates\n";
    assert!(out.ends_with(summary), "{out}");
    let other_prefixes = node.json(&["prefixes", "--model", "other"]);
    assert_eq!(other_prefixes["prefixes"], json!([]));
    assert_eq!(other_prefixes["duplication"]["cached_tokens"], 0);
}

#[test]
fn explain_resolves_a_printed_hash_or_says_that_it_cannot() {
    let node = queried();
    let hot = matched_hash(&node, 3);
    let with_prefix = format!("0x{hot}");
    let by_hashes = ["explain", "--block-size", "16", "--sequence-hashes"];
    for command in [&["explain", "--prefix"][..], &by_hashes] {
        for hash in [&hot, &with_prefix] {
            let answer = node.json(&[command, &[hash]].concat());
            let best = &answer["workers"][0];
            assert_eq!(best["matched"]["matched_tokens"], 48, "{answer}");
            assert_eq!(best["reason"], "complete", "{answer}");
        }
        // Worker `a` holds the second block, but no query has ended there.
        for hash in [matched_hash(&node, 2), "2d7d9303707b5a37".into()] {
            let Finished { code, out, err } = node.run(&[command, &[&hash]].concat());
            assert_eq!((code, out.as_str()), (4, ""), "{err}");
            assert!(
                err.contains(&format!("cannot resolve the hash {hash}")),
                "{err}"
            );
        }
    }
}

#[test]
fn traffic_counts_the_queries_of_routers_but_not_those_of_commands() {
    let node = queried();
    matched_hash(&node, 1);
    let traffic = Request::get(format!("{}/v1/traffic", node.url))
        .send_blocking()
        .json();
    let summary = &traffic["total"]["summary"];
    assert_eq!(summary["queries"], 4, "{summary}");
    // The best matches have 128 of 160 tokens.
    assert_eq!(summary["matched_share"], 0.8, "{summary}");
}

#[test]
fn commands_show_all_of_40_workers() {
    let node = queried();
    for number in 2..40 {
        let id = format!("w{number}");
        let stored = json!({"type": "stored", "block_size": 16, "block_hashes": [1], "token_ids": (0..16).collect::<Vec<_>>()});
        for (call, body) in [
            ("workers", json!({"worker_id": id, "model": "llama"})),
            (
                "publish",
                json!({"worker_id": id, "generation": 1, "events": [stored]}),
            ),
        ] {
            let request = Request::post(format!("{}/v1/{call}", node.url)).json(&body);
            assert_eq!(request.send_blocking().status, 200);
        }
    }
    for command in ["match", "explain"] {
        let answer = node.json(&[command, "--tokens", &tokens(1)]);
        assert_eq!(answer["workers"].as_array().unwrap().len(), 40, "{command}");
    }
    let listed = node.json(&["prefixes"]);
    assert_eq!(
        listed["prefixes"][0]["holders"].as_array().unwrap().len(),
        40
    );
}
