//! Failed requests under faults, with kvindex and with a plain balancer.

use std::cmp::Reverse;
use std::ops::RangeInclusive;

use kvindex_bench_output::Results;

use super::Bench;
use crate::faults::{Case, Cases, Fault, OVERLOAD, Omission, Tally};
use crate::generator::{Draft, Generator};

/// The most requests of a scenario before its fault is added. More would only repeat the time
/// before and after it.
pub(super) const MAX_REQUESTS: usize = 2000;
/// Under overload, kvindex must complete this share of the requests of the fleet's capacity.
const MIN_COMPLETED: f64 = 0.9;
/// kvindex must clear a backlog within this multiple of the balancer's time.
const MAX_BACKLOG_RATIO: f64 = 1.25;

/// The runs of one case.
pub(super) struct Contest {
    seed: u64,
    faults: Vec<Fault>,
    description: String,
    requests: usize,
    baseline: Tally,
    kvindex: Tally,
}

impl Contest {
    fn run(case: &Case, omission: Option<Omission>) -> Self {
        Self {
            seed: case.seed,
            faults: case.faults.clone(),
            description: case.description.clone(),
            requests: case.good_requests(),
            baseline: case.run_baseline(),
            kvindex: case.run_kvindex(omission),
        }
    }

    /// Returns how many more requests kvindex has failed than the baseline.
    fn excess(&self) -> isize {
        self.kvindex.failed as isize - self.baseline.failed as isize
    }
}

/// The sums over the contests that have one class of faults.
#[derive(Default)]
struct Sums {
    scenarios: usize,
    requests: usize,
    baseline_failed: usize,
    baseline_cut: usize,
    failed: usize,
    cut: usize,
    /// The number of scenarios in which kvindex has failed more requests.
    worse: usize,
    aborted: usize,
    ejections: usize,
    unsettled: usize,
    baseline_backlog_s: f64,
    backlog_s: f64,
    has_second_faults: bool,
}

impl Sums {
    fn from_contests<'a>(contests: impl Iterator<Item = &'a Contest>, fault: Fault) -> Self {
        let mut sums = Self::default();
        for contest in contests.filter(|contest| contest.faults.contains(&fault)) {
            sums.scenarios += 1;
            sums.has_second_faults |= contest.faults.len() > 1;
            sums.requests += contest.requests;
            sums.baseline_failed += contest.baseline.failed;
            sums.failed += contest.kvindex.failed;
            sums.baseline_cut += contest.baseline.cut;
            sums.cut += contest.kvindex.cut;
            sums.worse += usize::from(contest.kvindex.failed > contest.baseline.failed);
            sums.aborted += contest.kvindex.aborted;
            sums.ejections += contest.kvindex.ejections;
            sums.baseline_backlog_s += contest.baseline.backlog_s;
            sums.backlog_s += contest.kvindex.backlog_s;
            sums.unsettled += usize::from(!contest.kvindex.is_settled);
        }
        sums
    }

    /// Returns the completed requests of an overload, in capacities.
    fn completed(&self) -> f64 {
        (OVERLOAD * (self.requests - self.failed)) as f64 / self.requests as f64
    }

    fn backlog_ratio(&self) -> f64 {
        self.backlog_s / self.baseline_backlog_s
    }

    /// Returns the invariants that do not hold.
    fn violations(&self, fault: Fault) -> Vec<String> {
        let mut found = Vec::new();
        if self.failed > self.baseline_failed {
            found.push(format!(
                "{} failed, against {}",
                self.failed, self.baseline_failed
            ));
        }
        if self.aborted > 0 {
            found.push(format!("{} aborted at engines that work", self.aborted));
        }
        if self.unsettled > 0 {
            found.push(format!("{} runs with counters above zero", self.unsettled));
        }
        if fault.leaves_backlog() && self.backlog_ratio() > MAX_BACKLOG_RATIO {
            found.push(format!(
                "backlogs took {:.2} times as long",
                self.backlog_ratio()
            ));
        }
        // A second fault may take capacity away.
        if fault == Fault::Overload && !self.has_second_faults && self.completed() < MIN_COMPLETED {
            found.push(format!("{:.2} of the capacity completed", self.completed()));
        }
        found
    }

    fn add_row(&self, results: &mut Results, table: &'static str, fault: Fault) {
        let backlog = if fault.leaves_backlog() {
            format!("{:.2}", self.backlog_ratio())
        } else {
            String::new()
        };
        results
            .row(table)
            .set("fault", fault.name())
            .set("scenarios", self.scenarios)
            .set("requests", self.requests)
            .set("failed by the balancer", self.baseline_failed)
            .set("failed by the balancer (begun streams)", self.baseline_cut)
            .set("failed by kvindex", self.failed)
            .set("failed by kvindex (begun streams)", self.cut)
            .set("scenarios with more", self.worse)
            .set("backlog's time ÷ the balancer's", backlog)
            .set("ejections", self.ejections)
            .set("violations", listed(&self.violations(fault)));
    }
}

/// The contests of one seed.
pub(super) struct Trial {
    alone: Contest,
    combined: Contest,
    /// The first fault alone, without the rule that is meant for it, if there is one.
    with_omission: Option<Contest>,
}

impl Trial {
    pub(super) fn run(draft: Draft) -> Self {
        let Cases { alone, combined } = Case::draw(draft);
        let omission = Omission::ALL
            .into_iter()
            .find(|omission| alone.faults.contains(&omission.fault()));
        Self {
            alone: Contest::run(&alone, None),
            combined: Contest::run(&combined, None),
            with_omission: omission.map(|omission| Contest::run(&alone, Some(omission))),
        }
    }
}

fn sums_alone(trials: &[Trial], fault: Fault) -> Sums {
    Sums::from_contests(trials.iter().map(|trial| &trial.alone), fault)
}

fn sums_combined(trials: &[Trial], fault: Fault) -> Sums {
    Sums::from_contests(trials.iter().map(|trial| &trial.combined), fault)
}

/// Returns the invariants that do not hold for a class of faults, alone or beside another fault.
#[cfg(test)]
pub(super) fn violations(trials: &[Trial], fault: Fault) -> Vec<String> {
    let sums = [sums_alone(trials, fault), sums_combined(trials, fault)];
    sums.iter()
        .flat_map(|sums| sums.violations(fault))
        .collect()
}

/// Returns the invariants that do not hold without a rule.
pub(super) fn violations_without(trials: &[Trial], omission: Omission) -> Vec<String> {
    let contests = trials
        .iter()
        .filter_map(|trial| trial.with_omission.as_ref());
    Sums::from_contests(contests, omission.fault()).violations(omission.fault())
}

fn listed(violations: &[String]) -> String {
    if violations.is_empty() {
        return "none".to_owned();
    }
    violations.join("; ")
}

/// Adds two faults to the scenario of each seed, and names the `worst` scenarios.
pub fn compare(
    bench: &Bench,
    generator: Generator<'_>,
    seeds: RangeInclusive<u64>,
    worst: usize,
) -> Results {
    let generator = generator.with_max_requests(MAX_REQUESTS);
    let trials = bench.measure_seeds(generator, seeds, Trial::run);
    let mut results = Results::default();
    results.conditions.set("scenarios", trials.len());
    for fault in Fault::ALL {
        sums_alone(&trials, fault).add_row(&mut results, "one fault", fault);
    }
    for fault in Fault::ALL.into_iter().filter(|fault| *fault != Fault::None) {
        sums_combined(&trials, fault).add_row(&mut results, "two faults", fault);
    }
    let completed = sums_alone(&trials, Fault::Overload).completed();
    results
        .conditions
        .set("completed under overload ÷ capacity", completed);
    for omission in Omission::ALL {
        results
            .row("rules taken out")
            .set("rule", omission.rule())
            .set("fault", omission.fault().name())
            .set("violations", listed(&violations_without(&trials, omission)));
    }
    let mut contests: Vec<_> = trials
        .iter()
        .flat_map(|trial| [&trial.alone, &trial.combined])
        .collect();
    contests.sort_by_key(|contest| Reverse((contest.kvindex.aborted, contest.excess())));
    for contest in contests.iter().take(worst) {
        results
            .row("worst seeds")
            .set("seed", contest.seed)
            .set("failed by the balancer", contest.baseline.failed)
            .set("failed by kvindex", contest.kvindex.failed)
            .set("aborted", contest.kvindex.aborted)
            .set("scenario", contest.description.as_str());
    }
    results
}
