//! Small versions of the tables about pulls.

use std::ops::Range;

use super::drains::{Incident, Site};
use super::scenarios::PullComparison;
use crate::figures::geometric_mean;
use crate::generator::transfers::Transfers;
use crate::generator::{Draft, Generator};
use crate::scenario::Usage;
use crate::setup::Routing;
use crate::tables::Bench;
use crate::trace::{BLOCK_TOKENS, Request};

fn drafts(seeds: Range<u64>) -> impl Iterator<Item = Draft> {
    let generator = Generator::new(&[]).with_max_requests(1000);
    seeds.filter_map(move |seed| generator.draw(seed))
}

/// Returns sessions like those of coding agents: a long first prompt, and many turns that each add
/// a few blocks.
fn agents() -> Vec<Request> {
    let mut random = fastrand::Rng::with_seed(1);
    let mut requests = Vec::new();
    for session in 0..400 {
        let mut length = random.u64(60..240);
        for turn in 0..random.u32(10..50) {
            length += random.u64(1..4);
            requests.push(Request {
                number: requests.len(),
                at_s: 40.0 * random.f64(),
                tokens: length * BLOCK_TOKENS + 9,
                output: 300,
                blocks: (400 * session..400 * session + length).collect(),
                session: Some(session),
                conversation: session,
                has_history: turn > 0,
                ..Request::default()
            });
        }
    }
    requests
}

#[test]
fn pulls_speed_agents_up_and_hide_a_drain() {
    let site = Site {
        requests: &agents(),
        seeds: 1..=4,
    };
    let mean = |incident, routing| site.measure(&incident, routing, 400).figures.mean;
    let usual = mean(Incident::NONE, Routing::Scheduler);
    let usual_without_pulls = mean(Incident::NONE, Routing::NoPulls);
    let drained = mean(Incident::TWO_DRAINED, Routing::Scheduler);
    let drained_without_pulls = mean(Incident::TWO_DRAINED, Routing::NoPulls);
    let frozen = mean(Incident::FROZEN, Routing::Scheduler);
    println!("usual: {usual:.2} s, without pulls {usual_without_pulls:.2} s");
    println!("drained: {drained:.2} s, without pulls {drained_without_pulls:.2} s");
    println!("frozen: {frozen:.2} s");
    assert!(usual <= 0.8 * usual_without_pulls);
    assert!(drained <= 1.4 * usual);
    assert!(drained_without_pulls >= 2.0 * usual_without_pulls);
    assert!(frozen <= 1.2 * usual_without_pulls);
}

/// Short runs are noisy, so the bound on a single one is wide.
#[test]
fn pulls_do_no_harm_in_generated_scenarios() {
    let mut ratios = Vec::new();
    let mut pull_shares = 0.0;
    for draft in drafts(0..27) {
        let comparison = PullComparison::measure(&Bench::default(), &draft, 1);
        let ratio = comparison.mean_ratio();
        println!("seed {}: {ratio:.2} {}", draft.seed, comparison.description);
        assert!(ratio <= 1.25, "seed {}", draft.seed);
        ratios.push(ratio);
        pull_shares += comparison.with_pulls.pull_share;
    }
    assert!(pull_shares > 0.0, "no scenario has a pull");
    assert!(geometric_mean(ratios.into_iter()) <= 1.01);
}

#[test]
fn seeds_cover_slow_links_pairs_updates_and_missing_usage() {
    let all: Vec<_> = drafts(0..27).map(|draft| Transfers::draw(&draft)).collect();
    assert!(all.iter().any(|transfers| transfers.link_gbits <= 25));
    assert!(all.iter().any(|transfers| transfers.link_gbits == 400));
    assert!(all.iter().any(|transfers| transfers.prefill_engines > 0));
    assert!(all.iter().any(|transfers| transfers.grace_s.is_some()));
    assert!(
        all.iter()
            .any(|transfers| transfers.usage == Usage::Missing)
    );
}

/// A run panics if a request never ends.
#[test]
fn seed_gives_the_same_run_with_pulls_even_in_overload() {
    for draft in drafts(9..18) {
        let scenario = Transfers::draw(&draft).scenario(&draft, 2.0 * draft.rough_capacity());
        assert_eq!(
            scenario.run(Routing::Scheduler).figures(),
            scenario.run(Routing::Scheduler).figures(),
            "seed {}",
            draft.seed
        );
    }
}
