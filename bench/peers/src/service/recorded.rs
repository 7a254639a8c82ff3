//! Plays recorded engines to both servers and asks both the recorded queries.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::ensure;
use dynamo_kv_router::protocols::{BlockHashOptions, compute_block_hash_for_seq};
use kvindex_emulator::recording::{
    Checkpoint, Header, Publisher, PublisherOptions, Query, Recording, Truth,
};
use serde_json::json;

use super::answer::Answer;
use super::http::request;
use super::servers::{Pair, Place};

/// Maximum time until both servers have subscribed.
const PATIENCE: Duration = Duration::from_secs(20);
/// Interval between two polls of answers that may still change.
const LOOK: Duration = Duration::from_millis(30);
/// Number of polls without a change after which answers are final: if both servers agree, and if they differ.
const SETTLED: [usize; 2] = [2, 12];
/// Maximum time until answers stop changing.
const RESTLESS: Duration = Duration::from_secs(30);
/// Maximum number of differences printed per recording.
const TOLD: usize = 3;

/// Known cases in which only the peer is correct: recording and maximum number of answers.
/// `bench/results/service.md` has the reasons.
const KNOWN: [(&str, usize); 8] = [
    ("basic", 1),
    ("basic-pyhashseed0", 1),
    ("basic-v0.11.0", 101),
    ("bytes-cbor", 1),
    ("hybrid-swa-v0.20.2", 190),
    ("sglang-v0.5.14", 12),
    ("sglang-v0.5.23", 5),
    ("xxhash-cbor", 3),
];

/// Result of one recording.
#[derive(Debug, Default)]
pub(super) struct Compared {
    pub(super) case: String,
    /// Number of queries, and of those with equal answers.
    pub(super) questions: usize,
    pub(super) same: usize,
    /// Number of answers recorded from the engines, and how often each server matched them.
    pub(super) truths: usize,
    pub(super) ours: Score,
    pub(super) theirs: Score,
    /// Number of answers in which only the peer was correct.
    pub(super) only_theirs: usize,
    printed: usize,
}

/// Comparison of one server's answers with the engines' own.
#[derive(Debug, Default)]
pub(super) struct Score {
    pub(super) right: usize,
    pub(super) too_high: usize,
    pub(super) too_low: usize,
}

impl Score {
    /// Adds an answer. Returns true if it is correct.
    fn add(&mut self, answer: u64, truth: u64) -> bool {
        let of = match answer.cmp(&truth) {
            Ordering::Equal => &mut self.right,
            Ordering::Greater => &mut self.too_high,
            Ordering::Less => &mut self.too_low,
        };
        *of += 1;
        answer == truth
    }
}

/// Engines with the same block size. They form one model, because the peer supports one block size per model.
struct Pool {
    model: String,
    block_size: u32,
    /// True if a block's hash also covers tokens behind it (EAGLE, MTP).
    looks_ahead: bool,
    engines: Vec<Engine>,
}

struct Engine {
    index: usize,
    instance: u64,
    rank: u32,
}

struct Question<'a> {
    pool: &'a Pool,
    query: &'a Query,
    path: &'static str,
    request: Vec<u8>,
}

/// Plays one recording and asks the queries at each of its checkpoints.
pub(super) fn compare(pair: &mut Pair, folder: &Path, case: &str) -> anyhow::Result<Compared> {
    let path = folder.join(case);
    let recording = Recording::open(&path)?;
    let pools = pools(&recording.header, case);
    let kind = recording.header.engine.to_string();
    let options = PublisherOptions {
        subscribers: 2,
        ..PublisherOptions::default()
    };
    let publisher = Publisher::start(recording, options)?;
    for (pool, engine) in pools
        .iter()
        .flat_map(|pool| pool.engines.iter().map(move |engine| (pool, engine)))
    {
        let place = Place {
            instance: engine.instance,
            model: &pool.model,
            block_size: pool.block_size,
            engine: &kind,
        };
        pair.register(&publisher.endpoints()[engine.index], &place)?;
    }
    ensure!(
        publisher.wait_for_subscribers(PATIENCE),
        "{case}: not both servers subscribed to every engine"
    );
    let mut compared = Compared {
        case: case.to_owned(),
        ..Compared::default()
    };
    for checkpoint in Truth::open(&path)? {
        let checkpoint = checkpoint?;
        publisher.play_until(checkpoint.pos)?;
        let questions = questions(&pools, &checkpoint);
        for (question, [ours, theirs]) in questions.iter().zip(settled(pair, &questions)?) {
            compared.add(&checkpoint, question, &ours, &theirs);
        }
    }
    let instances = pools.iter().flat_map(|pool| {
        pool.engines
            .iter()
            .map(move |engine| (engine.instance, pool))
    });
    for (instance, pool) in instances.collect::<BTreeMap<_, _>>() {
        pair.unregister(instance, &pool.model)?;
    }
    eprintln!(
        "{case}: {} replays requested",
        publisher.stats().replay_requests
    );
    Ok(compared)
}

/// Groups the engines. Ranks of one server form one instance, numbered by its first rank's index.
fn pools(header: &Header, case: &str) -> Vec<Pool> {
    let mut pools: BTreeMap<u32, Pool> = BTreeMap::new();
    for (index, engine) in header.engines.iter().enumerate() {
        let block_size = engine.block_size;
        let model = format!("{case}/{block_size}");
        let looks_ahead = engine.lookahead > 0;
        let new = || Pool {
            model,
            block_size,
            looks_ahead,
            engines: Vec::new(),
        };
        let pool = pools.entry(block_size).or_insert_with(new);
        let first = index.saturating_sub(engine.dp_rank as usize) as u64;
        let instance = u64::from(block_size) * 1000 + first;
        pool.engines.push(Engine {
            index,
            instance,
            rank: engine.dp_rank,
        });
    }
    pools.into_values().collect()
}

/// Returns each prompt by tokens and by local hashes as computed by the peer's clients. Hashes cannot express adapters,
/// salts or look-ahead tokens, so such prompts are queried only by tokens.
fn questions<'a>(pools: &'a [Pool], checkpoint: &'a Checkpoint) -> Vec<Question<'a>> {
    let mut questions = Vec::new();
    for (pool, query) in pools
        .iter()
        .flat_map(|pool| checkpoint.queries.iter().map(move |query| (pool, query)))
    {
        let mut add = |path, body| {
            questions.push(Question {
                pool,
                query,
                path,
                request: request(path, &body),
            });
        };
        let lora = query.lora.as_ref().map(|lora| &lora.name);
        add(
            "/query",
            json!({"model_name": pool.model, "token_ids": query.tokens, "lora_name": lora,
                "cache_salt": query.salt}),
        );
        if lora.is_none() && query.salt.is_none() && !pool.looks_ahead {
            let hashes = local_hashes(&query.tokens, pool.block_size);
            add(
                "/query_by_hash",
                json!({"model_name": pool.model, "block_hashes": hashes}),
            );
        }
    }
    questions
}

/// Returns the local block hashes from the peer's own function, as signed integers like in its requests.
pub(super) fn local_hashes(tokens: &[u32], block_size: u32) -> Vec<i64> {
    let hashes = compute_block_hash_for_seq(tokens, block_size, BlockHashOptions::default());
    hashes
        .into_iter()
        .map(|hash| hash.0.cast_signed())
        .collect()
}

/// Returns both answers once they have stopped changing. Neither server reports which events it has applied.
fn settled(pair: &mut Pair, questions: &[Question<'_>]) -> anyhow::Result<Vec<[Answer; 2]>> {
    let started = Instant::now();
    let mut last = Vec::new();
    let mut looks = 0;
    loop {
        let asked = questions.iter().map(|question| pair.ask(&question.request));
        let answers: Vec<[Answer; 2]> = asked.collect::<Result<_, _>>()?;
        looks = if answers == last { looks + 1 } else { 1 };
        let differ = answers.iter().any(|[ours, theirs]| ours != theirs);
        if looks >= SETTLED[usize::from(differ)] {
            return Ok(answers);
        }
        ensure!(
            started.elapsed() < RESTLESS,
            "answers still change although no events are published"
        );
        last = answers;
        std::thread::sleep(LOOK);
    }
}

impl Compared {
    /// Returns the accepted number of answers in which only the peer is correct.
    pub(super) fn known(&self) -> usize {
        KNOWN
            .iter()
            .find(|known| known.0 == self.case)
            .map_or(0, |known| known.1)
    }

    fn add(
        &mut self,
        checkpoint: &Checkpoint,
        question: &Question<'_>,
        ours: &Answer,
        theirs: &Answer,
    ) {
        let query = question.query;
        self.questions += 1;
        self.same += usize::from(ours == theirs);
        let mut worse = false;
        // This API cannot express images and extra keys, so the recorded answer belongs to a different query.
        if query.mm.is_empty() && query.extra_key.is_none() {
            for engine in &question.pool.engines {
                let Some(truth) = query.engines.get(engine.index) else {
                    continue;
                };
                let said = |answer: &Answer| answer.device(engine.instance, engine.rank);
                let truth = truth.expected_tokens();
                self.truths += 1;
                let ours = self.ours.add(said(ours), truth);
                let theirs = self.theirs.add(said(theirs), truth);
                self.only_theirs += usize::from(theirs && !ours);
                worse |= theirs && !ours;
            }
        }
        if (ours != theirs || worse) && self.printed < TOLD {
            self.printed += 1;
            let truth: Vec<u64> = query
                .engines
                .iter()
                .map(|answer| answer.expected_tokens())
                .collect();
            eprintln!(
                "{}, checkpoint {} ({}), {} of {} tokens, lora {:?}, salt {:?}:\n  kvindex {ours:?}\n  Dynamo {theirs:?}\n  the engines themselves {truth:?}",
                self.case,
                checkpoint.checkpoint,
                checkpoint.label,
                question.path,
                query.tokens.len(),
                query.lora.as_ref().map(|lora| &lora.name),
                query.salt,
            );
        }
    }
}
