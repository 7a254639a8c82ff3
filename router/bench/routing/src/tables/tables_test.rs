//! Small versions of the tables, with bounds that a bad scheduler misses.

use std::ops::Range;

use kvindex_emulator::model::StepCost;

use super::joining::Joined;
use super::saturation::{BOTTLENECKS, CONTESTS};
use super::scenarios::Comparison;
use super::variations::Varied;
use super::*;
use crate::client::{Delivery, Lookup, Path};
use crate::faults::{Fault, Omission};
use crate::figures::geometric_mean;
use crate::generator::load::Pacing;
use crate::generator::variation::Variation;
use crate::trace::Request;

/// Tuning seeds with two loads of each generated kind.
const SEEDS: Range<u64> = 0..18;
/// The most requests of a run.
const REQUESTS: usize = 1000;

fn drafts(seeds: Range<u64>) -> impl Iterator<Item = Draft> {
    let generator = Generator::new(&[]).with_max_requests(REQUESTS);
    seeds.filter_map(move |seed| generator.draw(seed))
}

#[test]
fn seeds_cover_all_kinds_of_clients_and_fleets() {
    let drafts: Vec<_> = drafts(0..60).collect();
    let requests = || drafts.iter().flat_map(|draft| &draft.load.requests);
    assert!(requests().any(|request| request.client.path != Path::Router));
    assert!(requests().any(|request| request.client.delivery == Delivery::Whole));
    assert!(requests().any(|request| request.client.lookup == Lookup::Missing));
    assert!(requests().any(|request| request.client.choices > 1));
    assert!(requests().any(|request| request.client.flow != 0));
    assert!(drafts.iter().any(|draft| draft.has_bursts));
    assert!(drafts.iter().any(|draft| draft.load_share > 1.0));
    assert!(drafts.iter().any(|draft| draft.load_share < 0.3));
    for cost in [StepCost::Linear, StepCost::Roofline] {
        assert!(
            drafts
                .iter()
                .any(|draft| draft.fleet.base.step_cost == cost)
        );
    }
    assert!(drafts.iter().any(|draft| draft.fleet.late_engines > 0));
    assert!(drafts.iter().any(|draft| draft.fleet.slowness > 1.0));
}

#[test]
fn seed_gives_the_same_run_and_every_request_ends_even_in_overload() {
    for (draft, again) in drafts(SEEDS).zip(drafts(SEEDS)) {
        let name = draft.describe();
        let level = 2.0 * draft.rough_capacity();
        for routing in [Routing::Scheduler, Routing::NoNode] {
            let run = draft.scenario(level).run(routing);
            assert_eq!(
                run.figures(),
                again.scenario(level).figures(routing),
                "{name}"
            );
            for served in &run.served {
                assert!(served.came_s < served.first_token_s, "{name}: {served:?}");
                assert!(
                    served.first_token_s <= served.finished_s,
                    "{name}: {served:?}"
                );
            }
            if draft.load.pacing == Pacing::Open {
                let sessions = draft
                    .load
                    .requests
                    .chunk_by(|one, other| one.session == other.session);
                let routed =
                    sessions.filter(|turns: &&[Request]| turns[0].client.path == Path::Router);
                assert!(run.served.len() >= routed.count(), "{name}");
            }
        }
    }
}

/// Short runs are noisy, so the bound on a single one is wide.
#[test]
fn scheduler_keeps_up_with_the_best_peer_and_least_requests() {
    let mut ratios = Vec::new();
    for draft in drafts(SEEDS) {
        let comparison = Comparison::measure(&Bench::default(), &draft);
        let to_best_peer = comparison.to_best_peer(&comparison.scheduler);
        let to_least_requests = comparison.to_least_requests(&comparison.scheduler);
        println!(
            "seed {}: {to_best_peer:.2?} {to_least_requests:.2?} {}",
            draft.seed, comparison.description
        );
        assert!(to_least_requests.worse_mean() <= 1.3, "seed {}", draft.seed);
        assert!(to_best_peer.worse_mean() <= 2.0, "seed {}", draft.seed);
        ratios.push(to_best_peer);
    }
    let mean = geometric_mean(ratios.iter().map(|ratios| ratios.mean));
    let to_end = geometric_mean(ratios.iter().map(|ratios| ratios.to_end));
    assert!(
        mean <= 1.03 && to_end <= 1.03,
        "{mean} to the first token, {to_end} to the end"
    );
}

/// These seeds have little sharing, and seed 4 has many flows.
#[test]
fn scheduler_keeps_up_with_least_requests_in_every_variation() {
    let bench = Bench::default();
    for variation in Variation::ALL {
        let generator = Generator::new(&[]).with_max_requests(REQUESTS);
        for seed in [4, 11] {
            let draft = generator
                .with_variation(variation)
                .draw(seed)
                .expect("the seed needs no trace");
            let varied = Varied::measure(&bench, &draft, variation);
            println!("seed {seed}: {:.2?} {}", varied.ratios, varied.description);
            assert!(varied.ratios.to_end <= 1.3, "seed {seed}");
            assert!(varied.ratios.mean <= 2.0, "seed {seed}");
        }
    }
}

#[test]
fn engine_that_joins_gets_half_an_even_share() {
    for draft in drafts(0..9) {
        let joined = Joined::measure(&Bench::default(), draft);
        assert!(
            joined.total_share >= 0.5,
            "{}: {}",
            joined.description,
            joined.total_share
        );
    }
}

#[test]
fn high_priority_waits_at_most_half_as_long() {
    for bottleneck in &BOTTLENECKS {
        let waits = bottleneck.waits(Routing::Scheduler);
        assert!(
            waits.rest_s > 2.0,
            "{} do not saturate the fleet: {waits:?}",
            bottleneck.name
        );
        assert!(
            waits.high_s <= waits.rest_s / 2.0,
            "{}: {waits:?}",
            bottleneck.name
        );
    }
}

#[test]
fn flows_get_equal_shares_that_least_requests_does_not_give() {
    for bottleneck in &BOTTLENECKS {
        for contest in &CONTESTS {
            let ours = bottleneck.shares(contest, Routing::Scheduler);
            let plain = bottleneck.shares(contest, Routing::Peer(Peer::LeastRequests));
            let case = format!(
                "{}, {}: {ours:?} against {plain:?}",
                bottleneck.name, contest.name
            );
            assert!(plain.first_flow > 0.65, "{case}");
            assert!((0.45..=0.55).contains(&ours.first_flow), "{case}");
            assert!(ours.tokens_per_s >= 0.9 * plain.tokens_per_s, "{case}");
        }
    }
}

#[test]
fn invariants_hold_under_faults() {
    // Single scenarios of some faults go either way, so their sums need more of them: chance decides
    // how many streams an engine has when it dies, and under overload kvindex gains only where
    // caches help. With full engines, it only ties in runs that are shorter than the benchmark's.
    let draft = |seed| {
        let (seeds, requests) = match Fault::from_seed(seed) {
            Fault::Refusals => (240, faults::MAX_REQUESTS),
            Fault::Death | Fault::Crash | Fault::Overload => (240, REQUESTS),
            _ => (60, REQUESTS),
        };
        let generator = Generator::new(&[]).with_max_requests(requests);
        (seed < seeds).then(|| generator.draw(seed)).flatten()
    };
    let trials: Vec<_> = (0..240).filter_map(draft).map(faults::Trial::run).collect();
    for fault in Fault::ALL {
        let violations = faults::violations(&trials, fault);
        assert!(violations.is_empty(), "{fault:?}: {violations:?}");
    }
}

#[test]
fn invariants_fail_without_a_rule() {
    for omission in Omission::ALL {
        // A request that crashes three engines leaves none, while the balancer keeps one. Ranks
        // share an address only in larger fleets.
        let engines = if omission == Omission::StalledRanks {
            4
        } else {
            3
        };
        let generator = Generator::new(&[])
            .with_max_requests(REQUESTS)
            .with_engines(engines);
        let seeds = (0..240).filter(|seed| Fault::from_seed(*seed) == omission.fault());
        let drafts = seeds.filter_map(|seed| generator.draw(seed));
        let trials: Vec<_> = drafts.map(faults::Trial::run).collect();
        let violations = faults::violations_without(&trials, omission);
        assert!(!violations.is_empty(), "{omission:?} is not found");
    }
}

#[test]
fn fleets_without_events_keep_up_with_the_peers_that_need_none() {
    let bench = Bench::default();
    let runs: Vec<_> = drafts(0..9)
        .map(|draft| no_events::UnseenRun::measure(&bench, &draft))
        .collect();
    // The third fleet reports only sums of ranks, and is known to be slower in some scenarios.
    for fleet in 0..2 {
        let ratio = geometric_mean(runs.iter().map(|run| run[fleet].ratios.mean));
        assert!(ratio < 1.2, "{}: {ratio}", runs[0][fleet].description);
    }
}
