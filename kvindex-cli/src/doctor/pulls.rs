//! Reports for each model whether its engines pull (copy) cached prefixes from each other, and if
//! not, why.

use kvindex_client::v1;
use kvindex_server::preflight::Finding;
use std::collections::{BTreeMap, BTreeSet};

use super::PULLS_CHECK;
use super::workers::{first_difference, named};

const LIKELY_CAUSES: &str = "give all engines the same hash seed (PYTHONHASHSEED); check that they reach each other's \
    p2p port, and that each tier's \"host\" is the peer_host in `kvindex workers --output json`; the engines' logs name the cause";

/// An engine with a peer tier: a cache tier that other engines can pull from.
#[derive(Debug, Clone, Copy)]
struct PeerEngine<'a> {
    id: &'a str,
    transfer: &'a v1::WorkerTransfer,
}

impl<'a> PeerEngine<'a> {
    fn from_worker(worker: &'a v1::Worker) -> Option<Self> {
        let transfer = worker.transfer.as_ref()?;
        let has_peer_tier = !transfer.pull_key.is_empty() || transfer.no_pulls.is_some();
        has_peer_tier.then_some(Self {
            id: &worker.worker_id,
            transfer,
        })
    }
}

/// Returns the pull findings for each model, followed by the problems with connecting engines to
/// their peers.
pub(super) fn check_fleet(workers: &[v1::Worker], schedules: &[v1::ModelSchedule]) -> Vec<Finding> {
    let problems = schedules.iter().flat_map(|model| &model.pull_problems);
    let problems: Vec<_> = problems.cloned().collect();
    let unconnected: BTreeSet<_> = problems
        .iter()
        .map(|problem| problem.worker_id.as_str())
        .collect();
    let mut models: BTreeMap<(&str, &str), Vec<&v1::Worker>> = BTreeMap::new();
    for worker in workers {
        let key = (worker.tenant.as_str(), worker.model.as_str());
        models.entry(key).or_default().push(worker);
    }
    let mut findings = Vec::new();
    for ((tenant, model), workers) in models {
        let subject = crate::hits::model_label(tenant, model);
        let mut schedules = schedules.iter();
        let schedule = schedules.find(|other| other.tenant == tenant && other.model == model);
        let pulls = schedule.and_then(|model| model.pulls).unwrap_or_default();
        findings.extend(check_model(&subject, &workers, &unconnected, pulls));
    }
    findings.extend(check_connections(&problems));
    findings
}

/// Returns the finding for engines that are configured for pulls. Only the engines' counters can
/// confirm that pulls work.
fn check_pulling_engines(subject: &str, engines: &str, pulls: v1::ModelPulls) -> Finding {
    let tried = pulls.done + pulls.slow + pulls.failed + pulls.unknown;
    if pulls.proven {
        Finding::ok(
            PULLS_CHECK,
            format!("{subject}: pulls are on for {engines}"),
        )
    } else if tried == 0 {
        let what = format!(
            "{subject}: {engines} are set up for pulls, but none has been tried; it will work only with equal hash \
             seeds, and with the right peer addresses"
        );
        Finding::skipped(PULLS_CHECK, what)
    } else {
        let what = format!(
            "{subject}: no block has arrived by the engines' counters, although pulls were tried: {tried}"
        );
        Finding::warning(PULLS_CHECK, what, LIKELY_CAUSES)
    }
}

/// Returns one finding for each reason why the node could not set up connections between engines
/// and their peers.
fn check_connections(problems: &[v1::PullProblem]) -> Vec<Finding> {
    let mut affected: BTreeMap<(&str, &str), Vec<&str>> = BTreeMap::new();
    for problem in problems {
        let cause = (problem.message.as_str(), problem.remedy.as_str());
        affected.entry(cause).or_default().push(&problem.worker_id);
    }
    let mut findings = Vec::new();
    for ((cause, remedy), ids) in affected {
        let what = format!("{}: {cause}", named(&ids));
        findings.push(Finding::warning(PULLS_CHECK, what, remedy));
    }
    findings
}

fn check_model(
    subject: &str,
    workers: &[&v1::Worker],
    unconnected: &BTreeSet<&str>,
    pulls: v1::ModelPulls,
) -> Vec<Finding> {
    let peers: Vec<PeerEngine<'_>> = workers
        .iter()
        .filter_map(|worker| PeerEngine::from_worker(worker))
        .collect();
    if peers.is_empty() {
        // Most fleets have no peer tier, so this is not a warning.
        let what = format!("{subject}: pulls are off, because no engine has shown a peer tier");
        return vec![Finding::skipped(PULLS_CHECK, what)];
    }
    let mut groups: BTreeMap<&str, Vec<PeerEngine<'_>>> = BTreeMap::new();
    let mut excluded: BTreeMap<(&str, &str), Vec<&str>> = BTreeMap::new();
    for peer in &peers {
        if let Some(reason) = &peer.transfer.no_pulls {
            let reason = (reason.message.as_str(), reason.remedy.as_str());
            excluded.entry(reason).or_default().push(peer.id);
        } else {
            let key = peer.transfer.pull_key.as_str();
            groups.entry(key).or_default().push(*peer);
        }
    }
    let mut groups: Vec<Vec<PeerEngine<'_>>> = groups.into_values().collect();
    groups.sort_by_key(|group| (std::cmp::Reverse(group.len()), group[0].id));

    let mut findings = Vec::new();
    let sizes = groups.iter().map(|group| {
        let connected = group.iter().filter(|peer| !unconnected.contains(peer.id));
        connected.count()
    });
    let pulling: usize = sizes.filter(|size| *size > 1).sum();
    if pulling > 0 {
        let engines = format!("{pulling} of {} engines", workers.len());
        findings.push(check_pulling_engines(subject, &engines, pulls));
    } else if let [only] = peers.as_slice()
        && excluded.is_empty()
    {
        let what = format!(
            "{subject}: pulls are off, because only worker {} has a peer tier; they need two such engines",
            only.id
        );
        findings.push(Finding::ok(PULLS_CHECK, what));
    }
    for ((cause, remedy), ids) in excluded {
        let what = format!("{subject}: pulls are off for {}: {cause}", named(&ids));
        findings.push(Finding::warning(PULLS_CHECK, what, remedy));
    }
    if let [largest, others @ ..] = groups.as_slice() {
        for other in others {
            findings.push(difference(subject, largest[0], other));
        }
    }
    findings
}

/// Returns the finding for a group of engines whose pull key differs from that of `reference`. The
/// key identifies an engine's weights and KV format, so only engines with equal keys may pull from
/// each other.
fn difference(subject: &str, reference: PeerEngine<'_>, group: &[PeerEngine<'_>]) -> Finding {
    let cause = first_difference(reference.transfer, group[0].transfer);
    let cause = cause.unwrap_or_else(|| "their keys differ".to_owned());
    let ids: Vec<&str> = group.iter().map(|peer| peer.id).collect();
    let what = format!(
        "{subject}: pulls are off between worker {} and {}: {cause}",
        reference.id,
        named(&ids)
    );
    let next = "this is right during a rollout; otherwise start the engines with the same settings and the same label";
    Finding::warning(PULLS_CHECK, what, next)
}

#[cfg(test)]
mod tests {
    use kvindex_server::preflight::CheckStatus;

    use super::*;

    fn plain(id: &str) -> v1::Worker {
        v1::Worker {
            worker_id: id.into(),
            tenant: "default".into(),
            model: "m".into(),
            engine: v1::EngineKind::Vllm.into(),
            ..v1::Worker::default()
        }
    }

    /// Returns a worker that uses its revision as its pull key.
    fn peer(id: &str, revision: &str) -> v1::Worker {
        v1::Worker {
            transfer: Some(v1::WorkerTransfer {
                peer_host: id.into(),
                peer_port: 5710,
                host_tier_tokens: 4096,
                pull_key: revision.into(),
                identity: [("revision".to_owned(), revision.to_owned())].into(),
                ..v1::WorkerTransfer::default()
            }),
            ..plain(id)
        }
    }

    fn excluded(id: &str) -> v1::Worker {
        let reason = v1::EngineProblem {
            message: "cause".into(),
            remedy: "remedy".into(),
            ..v1::EngineProblem::default()
        };
        v1::Worker {
            transfer: Some(v1::WorkerTransfer {
                no_pulls: Some(reason),
                ..v1::WorkerTransfer::default()
            }),
            ..plain(id)
        }
    }

    fn schedule(failed: u64, proven: bool) -> v1::ModelSchedule {
        v1::ModelSchedule {
            tenant: "default".into(),
            model: "m".into(),
            pulls: Some(v1::ModelPulls {
                failed,
                proven,
                ..v1::ModelPulls::default()
            }),
            ..v1::ModelSchedule::default()
        }
    }

    #[test]
    fn pulls_are_on_only_once_blocks_have_arrived() {
        let workers = ["a", "b"].map(|id| peer(id, "r1"));
        for (schedules, verdict) in [
            (vec![], CheckStatus::Skipped),
            (vec![schedule(0, false)], CheckStatus::Skipped),
            (vec![schedule(1, false)], CheckStatus::Warning),
        ] {
            let findings = check_fleet(&workers, &schedules);
            assert_eq!(findings[0].verdict, verdict);
            let text = format!("{findings:?}");
            assert!(
                text.contains("hash seed") && !text.contains("are on"),
                "{text}"
            );
        }
    }

    #[test]
    fn every_model_has_a_verdict_and_only_an_unused_peer_tier_is_a_warning() {
        use CheckStatus::{Ok, Skipped, Warning};
        let cases = [
            (
                vec![plain("a")],
                vec![(Skipped, "no engine has shown a peer tier")],
            ),
            (
                vec![plain("a"), peer("b", "r1")],
                vec![(Ok, "only worker b has a peer tier")],
            ),
            (
                vec![peer("a", "r1"), peer("b", "r1"), peer("c", "r0")],
                vec![
                    (Ok, "pulls are on for 2 of 3 engines"),
                    (
                        Warning,
                        r#"worker a and worker c: revision is "r1" and "r0""#,
                    ),
                ],
            ),
            (
                vec![excluded("a"), excluded("b")],
                vec![(Warning, "pulls are off for worker a and 1 more: cause")],
            ),
        ];
        for (workers, expected) in cases {
            let findings = check_fleet(&workers, &[schedule(0, true)]);
            assert_eq!(findings.len(), expected.len(), "{findings:?}");
            for (finding, (verdict, text)) in findings.iter().zip(expected) {
                assert_eq!(finding.verdict, verdict, "{finding:?}");
                assert!(finding.what.contains(text), "{finding:?}");
            }
        }
    }

    #[test]
    fn pulls_are_not_on_for_an_engine_that_the_node_cannot_connect() {
        let workers = ["a", "b", "c"].map(|id| peer(id, "r1"));
        let mut schedules = [schedule(0, true)];
        schedules[0].pull_problems = vec![v1::PullProblem {
            worker_id: "a".into(),
            message: "cause".into(),
            remedy: "remedy".into(),
        }];
        let texts = |workers: &[v1::Worker]| {
            let findings = check_fleet(workers, &schedules).into_iter();
            findings.map(|finding| finding.what).collect::<Vec<_>>()
        };
        let verdict = "model m: pulls are on for 2 of 3 engines";
        assert_eq!(texts(&workers), [verdict, "worker a: cause"]);
        assert_eq!(texts(&workers[..2]), ["worker a: cause"]);
    }
}
