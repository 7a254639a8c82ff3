//! Tests of the whole simulation on small traces: every policy serves all requests, and the index matches the engines'
//! caches.

#![allow(clippy::unwrap_used)]

use clap::ValueEnum;
use kvindex_recording::splitmix64;

use super::*;
use crate::routing::engine::Decode;
use crate::routing::figures::Figures;
use crate::routing::router::Policy;
use crate::routing::trace::{BLOCK_TOKENS, sessions};

const PACE: Speed = Speed { prefill: 10_000.0, decode: None };
const SETUP: Setup = Setup {
    policy: Policy::Kvindex,
    engines: 3,
    cache_blocks: 40,
    guess_blocks: 200,
    guess_ttl_s: f64::INFINITY,
    delay_s: 0.0,
    overlap_weight: 1.0,
    held_weight: 0.0,
    routers: 1,
    seed: 7,
};

/// Returns conversations with a shared system prompt, in which each turn adds some blocks.
fn conversations(turns: usize, seed: u64) -> Vec<Request> {
    let mut lengths = [0u64; 12];
    (0..turns)
        .map(|number| {
            let drawn = splitmix64(seed ^ number as u64);
            let user = (drawn % 12) as usize;
            lengths[user] = if lengths[user] > 9 { 0 } else { lengths[user] + 1 + drawn % 3 };
            let round = (number / 60) as u64;
            let own = (0..lengths[user]).map(|at| 1000 + round * 10_000 + user as u64 * 100 + at);
            let blocks: Vec<u64> = (0..2).chain(own).collect();
            let tokens = blocks.len() as u64 * BLOCK_TOKENS + drawn % BLOCK_TOKENS;
            Request { number, at_s: number as f64 * 0.1, tokens, output: 1 + drawn % 50, blocks }
        })
        .collect()
}

fn run(policy: Policy, pace: Speed, arrivals: Arrivals) -> (Figures, Replayed) {
    let requests = conversations(200, 3);
    let sessions = sessions(&requests);
    let replayed = replay(&requests, &sessions, Setup { policy, ..SETUP }, pace, arrivals, None).unwrap();
    let served: Vec<Served> = replayed.served.iter().flatten().copied().collect();
    (Figures::of(&served, SETUP.engines), replayed)
}

#[test]
fn every_policy_serves_every_request_once() {
    let decode = Some(Decode { step_s: 0.01, each_s: 0.001, chunk: 2048.0 });
    for policy in Policy::value_variants() {
        for pace in [PACE, Speed { decode, ..PACE }] {
            for arrivals in [Arrivals::Faster(1.0), Arrivals::Faster(50.0), Arrivals::Closed(6)] {
                let (figures, replayed) = run(*policy, pace, arrivals);
                assert_eq!(figures.requests, 200, "{policy:?} {arrivals:?}");
                for served in replayed.served.iter().flatten() {
                    assert!(
                        served.came_s < served.first_token_s && served.first_token_s <= served.finished_s
                    );
                    assert!(served.saved < served.tokens);
                }
            }
        }
    }
}

#[test]
fn runs_are_deterministic() {
    for policy in [Policy::Session, Policy::KvindexSpeculative] {
        let runs = [(); 2].map(|()| run(policy, PACE, Arrivals::Closed(5)).1.served);
        assert_eq!(runs[0], runs[1]);
    }
}

#[test]
fn index_is_exact_without_delay_and_queues() {
    let (index, replayed) = run(Policy::Kvindex, PACE, Arrivals::Faster(0.01));
    assert!(replayed.applied > 500, "{}", replayed.applied);
    assert_eq!((index.believed_wrongly, index.not_known), (0, 0));
    // The approximate router makes wrong predictions on the same load, with lists as long as the caches and with longer
    // ones.
    let (guess, _) = run(Policy::GuessDefault, PACE, Arrivals::Faster(0.01));
    assert!(guess.believed_wrongly > 0, "{guess:?}");
    let (blind, _) = run(Policy::RoundRobin, PACE, Arrivals::Faster(0.01));
    assert!(index.hit_rate() > blind.hit_rate(), "{} {}", index.hit_rate(), blind.hit_rate());
}

#[test]
fn delayed_events_are_not_counted() {
    let requests = conversations(200, 3);
    let sessions = sessions(&requests);
    let setup = Setup { delay_s: 1e9, ..SETUP };
    let late = replay(&requests, &sessions, setup, PACE, Arrivals::Faster(1.0), None).unwrap();
    assert_eq!(late.applied, 0);
    assert!(late.served.iter().flatten().all(|served| served.believed == 0));
    let setup = Setup { policy: Policy::KvindexSpeculative, ..setup };
    let own = replay(&requests, &sessions, setup, PACE, Arrivals::Faster(1.0), None).unwrap();
    assert!(
        own.served.iter().flatten().any(|served| served.believed > 0),
        "own requests are counted at once"
    );
}
