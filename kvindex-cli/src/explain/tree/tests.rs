use super::*;

const PLAIN: OutputStyle = OutputStyle {
    width: 80,
    colours: false,
};

fn tier(tier: &str, blocks: u64, prefix_blocks: u64) -> v1::TierMatch {
    v1::TierMatch {
        tier: tier.into(),
        blocks,
        prefix_blocks,
        prefix_tokens: prefix_blocks * 16,
    }
}

/// Returns a worker's match with a prompt of 100 tokens, which has 6 full blocks of 16.
fn worker(id: &str, blocks: u64, tiers: Vec<v1::TierMatch>, detail: &str) -> v1::WorkerExplanation {
    let live = v1::Trust {
        state: TrustState::Live.into(),
        ..v1::Trust::default()
    };
    v1::WorkerExplanation {
        matched: Some(v1::WorkerMatch {
            worker_id: id.into(),
            block_size: 16,
            matched_blocks: blocks,
            matched_tokens: blocks * 16,
            tiers,
            trust: Some(live),
            ..v1::WorkerMatch::default()
        }),
        prompt_blocks: 6,
        broke_at: (blocks < 6).then_some(blocks),
        detail: detail.into(),
        ..v1::WorkerExplanation::default()
    }
}

fn answer(workers: Vec<v1::WorkerExplanation>) -> v1::ExplainResponse {
    v1::ExplainResponse {
        history: String::new(),
        history_since_ms: None,
        pool: None,
        freshness: None,
        workers,
        prompt_tokens: 100,
        timing: None,
        no_match: None,
        hybrid_model: false,
    }
}

#[test]
fn workers_branch_off_where_their_match_ends() {
    let mut deep = worker("a", 4, vec![tier("device", 2, 2), tier("host", 4, 4)], "");
    deep.detail = "removed from host by the engine at 04:30:07 UTC, 90 s ago".into();
    deep.at_ms = Some(1_000_000);
    deep.held_beyond = 1;
    let deep_match = deep.matched.as_mut().unwrap();
    deep_match.address = Some("10.0.0.1:8000".into());
    deep_match.doubts = vec![v1::Doubt::HiddenIdentity.into()];
    let mut behind = worker("b", 1, vec![tier("device", 1, 1)], "never stored");
    behind.matched.as_mut().unwrap().trust = Some(v1::Trust {
        state: TrustState::Partial.into(),
        reason: "batches 3 to 9 are asked for again".into(),
        ..v1::Trust::default()
    });
    let none = |id| worker(id, 0, Vec::new(), "never stored");
    // Not sorted by match length, unlike a node's response.
    let picture = draw(&answer(vec![none("d"), behind, deep, none("c")]), &PLAIN);
    let expected = "\
prompt of 100 tokens
in the bars: D device, H host, . not cached

 100 ┬ end of the prompt
     │
  64 ├─ a rank 0, 10.0.0.1:8000, live
     │  [DDDDDDDDDDDDDDDDDDDDHHHHHHHHHHHHHHHHHHHH........................]  64 %
     │  64 tokens, 4 of 6 blocks of 16 tokens; device 2, host 4; 1 more cached,
     │  but the block at token 64 is missing
     │  why: removed from host by the engine at 04:30:07 UTC, 90 s ago
     │  doubts: hidden_identity
     │
  16 ├─ b rank 0, partial
     │  [DDDDDDDDDD......................................................]  16 %
     │  16 tokens, 1 of 6 blocks of 16 tokens; device 1
     │  why: never stored
     │  trust: batches 3 to 9 are asked for again
     │
   0 ├─ d rank 0; c rank 0, live
     │  [................................................................]   0 %
     │  0 tokens, 0 of 6 blocks of 16 tokens; -
     │  why: never stored
     │
   0 ┴ start of the prompt";
    assert_eq!(picture, expected);
}

#[test]
fn address_that_is_the_id_is_shown_once() {
    let mut named = worker("gpu1:8000", 0, Vec::new(), "never stored");
    named.matched.as_mut().unwrap().address = Some("gpu1:8000".into());
    let picture = draw(&answer(vec![named]), &PLAIN);
    assert!(picture.contains("├─ gpu1:8000 rank 0, live"), "{picture}");
}

#[test]
fn no_line_is_wider_than_the_terminal() {
    let long = "w".repeat(300);
    let many = (0..200).map(|n| worker(&format!("worker-{n}"), 0, Vec::new(), "never stored"));
    let workers = many
        .chain([worker(
            &long,
            3,
            vec![tier("device", 3, 3)],
            &"word ".repeat(100),
        )])
        .collect::<Vec<_>>();
    for width in [40, 80, 160] {
        let picture = draw(&answer(workers.clone()), &OutputStyle { width, ..PLAIN });
        let widest = picture.lines().map(UnicodeWidthStr::width).max().unwrap();
        assert!(widest <= width, "{width}: {widest}\n{picture}");
        assert!(
            picture.contains("200 workers and ranks in all"),
            "{picture}"
        );
    }
}

#[test]
fn only_own_colour_codes_reach_the_terminal() {
    let mut evil = worker(
        "a\u{1b}[2Jb\nc",
        1,
        vec![tier("dev\u{7}ice", 1, 1)],
        "detail\u{1b}]0;title\u{7}",
    );
    evil.matched.as_mut().unwrap().address = Some("\u{9b}2J".into());
    let plain = draw(&answer(vec![evil.clone()]), &PLAIN);
    assert!(
        !plain.contains(|c: char| c.is_control() && c != '\n'),
        "{plain:?}"
    );
    assert!(plain.contains("a\\u{1b}[2Jb\\u{a}c rank 0"), "{plain}");
    let coloured = draw(
        &answer(vec![evil]),
        &OutputStyle {
            colours: true,
            ..PLAIN
        },
    );
    let mut stripped = coloured.clone();
    for code in ["0", "1", "2", "31", "32", "33"] {
        stripped = stripped.replace(&format!("\u{1b}[{code}m"), "");
    }
    assert_ne!(stripped, coloured);
    assert_eq!(stripped.trim_end(), plain);
}
