//! `kvindex hits` on a simulated fleet with planted faults. Each fault has its own model on one
//! real node.

use kvindex_client::{Client, ClientConfig, v1};
use kvindex_emulator::model::BlockCache;
use kvindex_emulator::recording::splitmix64;
use kvindex_testkit::wait;
use kvindex_testkit_node::Finished;

use crate::node::KVINDEX;

const BLOCK: usize = 16;
const WORKERS: usize = 3;
const CONVERSATIONS: u64 = 16;
/// With [`CONVERSATIONS`], few enough for every query to be sampled.
const TURNS: u64 = 5;

/// Each fault, with the cause that must be named and a part of its message.
const FAULTS: [(&str, &str, &str); 12] = [
    ("none", "", ""),
    ("wrong template", "prompt_mismatch", "from token 48 on"),
    ("wrong adapter", "prompt_mismatch", "from token 0 on"),
    ("changing salt", "changing_salt", "new cache salt"),
    ("small cache", "evicted", "had been evicted"),
    ("round robin", "routed_past", "did not choose"),
    ("short prompts", "short_prompts", "one block of 16 tokens"),
    ("stale stream", "stale_stream", "at stale stream-1)"),
    (
        "changing header",
        "changing_prefix",
        "within tokens 32 to 47",
    ),
    ("cleared caches", "cleared", "was cleared"),
    ("no router", "routed_past", "were cached at another engine"),
    ("no events", "no_blocks", "announced a block"),
];

/// A cache that pushes its events, so that no result depends on timing.
struct Engine {
    cache: BlockCache,
    next_seq: u64,
}

impl Engine {
    /// Returns the cached tokens and the events.
    fn serve(&mut self, tokens: &[u32], salt: Option<u64>) -> (usize, Vec<v1::PublishEvent>) {
        let chain = tokens
            .chunks_exact(BLOCK)
            .scan(salt.unwrap_or(0), |hash, block| {
                *hash = block
                    .iter()
                    .fold(*hash, |hash, token| splitmix64(hash ^ u64::from(*token)));
                Some(*hash)
            });
        let chain: Vec<u64> = chain.collect();
        let held = self.cache.prefix(&chain);
        let evicted = self.cache.touch(&chain);
        let stored = v1::PublishEvent {
            parent_block_hash: chain[..held].last().copied(),
            token_ids: tokens[held * BLOCK..chain.len() * BLOCK].into(),
            block_size: BLOCK as u32,
            cache_salt: salt.map(|salt| salt.to_string()),
            ..event(v1::EventType::Stored, chain[held..].into())
        };
        let events = [event(v1::EventType::Removed, evicted), stored];
        (
            held * BLOCK,
            events
                .into_iter()
                .filter(|event| !event.block_hashes.is_empty())
                .collect(),
        )
    }
}

fn event(kind: v1::EventType, block_hashes: Vec<u64>) -> v1::PublishEvent {
    v1::PublishEvent {
        r#type: kind.into(),
        block_hashes,
        ..Default::default()
    }
}

fn text(seed: u64, tokens: u64) -> impl Iterator<Item = u32> {
    (0..tokens).map(move |at| (splitmix64(seed << 32 | at) % 100_000) as u32)
}

/// Sends conversations with a common system prompt. Returns the queried tokens and those that
/// engines reused.
async fn run_fleet(client: &Client, fault: &str) -> (u64, u64) {
    let empty_cache = || BlockCache::new(if fault == "small cache" { 100 } else { 10_000 });
    let mut engines = [(); WORKERS].map(|()| Engine {
        cache: empty_cache(),
        next_seq: 0,
    });
    let mut queried = 0;
    let mut reused = 0;
    for worker in 0..WORKERS {
        let worker = v1::RegisterRequest {
            worker_id: format!("{fault}-{worker}"),
            model: fault.into(),
            ..Default::default()
        };
        client.register(worker).await.unwrap();
    }
    for request in 0..TURNS * CONVERSATIONS {
        let turn = request / CONVERSATIONS;
        let conversation = request % CONVERSATIONS;
        let mut tokens: Vec<u32> = text(0, 300)
            .chain(text(1 + conversation, 1 + 200 * (1 + turn)))
            .collect();
        match fault {
            "changing header" => {
                drop(tokens.splice(40..40, text(100 + request, 2 + request % 3 * 2)));
            }
            "short prompts" if request > 0 => tokens.truncate(12),
            _ => {}
        }
        let salt = (fault == "changing salt").then_some(request);
        let number = if matches!(fault, "round robin" | "no router") {
            request
        } else {
            conversation
        } as usize
            % WORKERS;
        let engine = &mut engines[number];
        let worker_id = format!("{fault}-{number}");
        let mut chosen = None;
        if fault != "no router" {
            let prompt = v1::Prompt {
                model: fault.into(),
                token_ids: tokens.clone(),
                cache_salt: salt.map(|salt| salt.to_string()),
                lora_name: (fault == "wrong adapter").then(|| "sql".into()),
                ..Default::default()
            };
            let answer = client
                .match_prompt(v1::MatchRequest {
                    prompt: Some(prompt),
                    will_report: true,
                    ..Default::default()
                })
                .await;
            chosen = answer
                .workers()
                .iter()
                .find(|worker| worker.worker_id == worker_id)
                .cloned();
            queried += tokens.len() as u64;
        }
        if fault == "wrong template" {
            tokens[50] += 1;
        }
        let (cached, mut events) = engine.serve(&tokens, salt);
        if fault == "cleared caches" {
            engine.cache = empty_cache();
            events.push(event(v1::EventType::Cleared, Vec::new()));
        }
        if fault != "no events" && !(fault == "stale stream" && number == 1 && turn > 0) {
            let batch = v1::PublishRequest {
                worker_id,
                generation: 1,
                seq: engine.next_seq,
                events,
                ..Default::default()
            };
            client.publish(batch).await.unwrap();
            engine.next_seq += 1;
        }
        if let Some(chosen) = chosen {
            client.served(&chosen, Some(cached as u64));
            reused += cached as u64;
        }
    }
    (queried, reused)
}

#[tokio::test(flavor = "multi_thread")]
async fn wrong_template_is_named_and_a_sound_fleet_has_no_finding() {
    check_findings(&FAULTS[..2]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs twelve fleets"]
async fn nightly_each_planted_fault_is_named() {
    check_findings(&FAULTS).await;
}

/// Runs a fleet for each of `faults`, which must include the wrong template.
async fn check_findings(faults: &[(&str, &str, &str)]) {
    let node = KVINDEX.serve(&[]);
    let client = Client::connect(
        ClientConfig::new(&*node.url)
            .with_routing_timeout(wait::TIMEOUT)
            .with_admin_timeout(wait::TIMEOUT),
    )
    .unwrap();
    let mut totals = Vec::new();
    for (fault, ..) in faults {
        totals.push(run_fleet(&client, fault).await);
    }
    client.flush().await.unwrap();
    for (&(fault, cause, message), (queried, reused)) in faults.iter().zip(totals) {
        // The first query is not checked, because the block size is still unknown.
        let is_checked = matches!(cause, "" | "prompt_mismatch" | "stale_stream");
        let checks = if is_checked {
            TURNS * CONVERSATIONS - 1
        } else {
            0
        };
        let hits = wait::until_blocking(format!("{fault}: the prompts are checked"), || {
            let mut answer = node.json(&["hits", "--model", fault]);
            let hits: v1::ModelHits = serde_json::from_value(answer["models"][0].take()).unwrap();
            wait::satisfies(Box::new(hits), |hits| {
                hits.checks >= checks
                    && hits.findings.iter().all(|found| found.cause == cause)
                    && hits.findings.is_empty() == cause.is_empty()
            })
        });
        let tokens = |name: &str| {
            hits.bins
                .iter()
                .find(|bin| bin.name().name() == name)
                .unwrap()
                .tokens
        };
        assert_eq!(tokens("reused"), reused, "{fault}: {hits:?}");
        assert_eq!(tokens("unreported"), 0, "{fault}: {hits:?}");
        let table = node.ok(&["hits", "--model", fault]);
        println!("{table}");
        assert_eq!(
            hits.bins.iter().map(|bin| bin.tokens).sum::<u64>(),
            queried,
            "{fault}"
        );
        assert_eq!(
            hits.findings
                .iter()
                .map(|found| &*found.cause)
                .collect::<Vec<_>>()
                .join(" "),
            cause,
            "{fault}"
        );
        assert!(table.replace('\n', " ").contains(message), "{fault}");
    }
    let Finished { code, out, .. } = node.run(&["doctor", "--listen", "127.0.0.1:0"]);
    assert!(
        code == 1 && crate::node::unwrapped(&out).contains("model wrong template: No engine"),
        "{out}"
    );
    let metrics = tokio::task::block_in_place(|| node.metrics());
    assert!(
        metrics.contains(r#"model="wrong template",result="prompt_mismatch"} 79"#),
        "{metrics}"
    );
}
