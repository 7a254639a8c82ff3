//! Derives the workers to register from the observed objects, with a reason for every pod that is
//! not an engine. This is a pure function: given the same objects and the same reports from
//! engines, every node derives the same workers.
//!
//! A pod is selected if the pod selector matches it, or if it belongs to a Service that the service
//! selector matches. An EndpointSlice names its pods by their UIDs, so a slice that was written
//! without them selects no pod.

use std::collections::{BTreeMap, BTreeSet};

use kvindex_core::WorkerId;
use kvindex_core::command::GapPolicy;

use super::definition::{FoundEngine, PodContext, Recency, define_engine};
use super::engine_pod::EnginePod;
use super::facts::KnownFacts;
use super::leaders::Leaders;
use super::objects::{KubeObjects, ObjectName, Pod};
use super::proxies::Proxies;
use super::roles::Stages;
use super::verdict::{PodReport, Selection, ServiceReport, Verdict};
use crate::config::DiscoveryConfig;
use kvindex_engines::workers::{RawWorker, WorkerDefinition};

/// Result of evaluating the observed objects.
#[derive(Debug, Clone, PartialEq)]
pub struct Evaluation {
    /// Discovered engines by worker id.
    pub engines: BTreeMap<WorkerId, FoundEngine>,
    /// Ids of the workers of all running engine pods, selected or not.
    pub running_workers: BTreeSet<WorkerId>,
    /// The selected pods whose engines can be asked what they serve, as workers with only an id and
    /// an address.
    pub candidates: BTreeMap<WorkerId, WorkerDefinition>,
    /// Verdicts on all pods, sorted by name.
    pub pods: Vec<PodReport>,
    /// Numbers of pods and Services that the selectors match.
    pub selection: Selection,
}

/// Evaluates all pods. `facts` holds the settings that their engines have reported so far.
#[must_use]
pub fn evaluate(
    objects: &KubeObjects,
    facts: &KnownFacts,
    config: &DiscoveryConfig,
    gap_policy: GapPolicy,
) -> Evaluation {
    let engine_pods: Vec<_> = objects
        .pods
        .iter()
        .map(|pod| EnginePod::find(pod, config, objects.read_at))
        .collect();
    let found = || engine_pods.iter().flatten().copied();
    let context = PodContext {
        leaders: Leaders::new(found()),
        stages: Stages::new(
            &found()
                .filter(|found| !found.pod.is_terminating())
                .collect::<Vec<_>>(),
        ),
        proxies: Proxies::new(objects.pods.iter().map(AsRef::as_ref), config),
        facts,
        gap_policy,
    };
    let by_pod = services_by_pod(objects);
    let mut evaluated = Vec::with_capacity(objects.pods.len());
    let mut running_workers = BTreeSet::new();
    let mut candidates = BTreeMap::new();
    for (pod, engine_pod) in objects.pods.iter().zip(engine_pods) {
        let mut report = selected_by(pod, by_pod.get(pod.uid.as_str()), config);
        let found = engine_pod
            .clone()
            .and_then(|engine_pod| define_engine(&engine_pod, &context, &mut report));
        if report.is_selected() {
            report.verdict = match &found {
                Ok(engine) => Verdict::Engine {
                    worker: engine.definition.spec.id.to_string(),
                },
                Err(verdict) => verdict.clone(),
            };
            let candidate = engine_pod
                .ok()
                .and_then(|engine_pod| candidate(&engine_pod, &mut report));
            candidates.extend(candidate.map(|worker| (worker.spec.id.clone(), worker)));
        }
        let engine = found.ok();
        running_workers.extend(
            engine
                .as_ref()
                .map(|engine| engine.definition.spec.id.clone()),
        );
        let engine = if report.is_selected() { engine } else { None };
        evaluated.push(EvaluatedPod { report, engine });
    }
    resolve_endpoint_conflicts(&mut evaluated);
    divide_ranks(&mut evaluated);
    let selection = selection(objects, config, &evaluated);
    let mut pods = Vec::with_capacity(evaluated.len());
    let mut engines = BTreeMap::new();
    for EvaluatedPod { mut report, engine } in evaluated {
        if let Some(engine) = &engine {
            report.describe(&engine.definition);
        }
        pods.push(report);
        engines.extend(engine.map(|engine| (engine.definition.spec.id.clone(), engine)));
    }
    pods.sort_by(|a, b| a.pod.cmp(&b.pod));
    Evaluation {
        engines,
        running_workers,
        candidates,
        pods,
        selection,
    }
}

/// A pod's report, with its engine if the pod is selected and has one.
struct EvaluatedPod {
    report: PodReport,
    engine: Option<FoundEngine>,
}

impl EvaluatedPod {
    fn make_part(&mut self, reason: String) {
        self.engine = None;
        self.report.verdict = Verdict::Part { reason };
    }
}

/// Assigns each rank of a multi-pod engine to exactly one worker: the worker of its own pod if the
/// rank publishes events, and otherwise the worker of the leader, the pod that receives the
/// engine's requests.
fn divide_ranks(evaluated: &mut [EvaluatedPod]) {
    let mut followers = BTreeMap::<String, Vec<WorkerDefinition>>::new();
    for pod in evaluated.iter_mut() {
        let Some(engine) = pod.engine.as_ref().filter(|engine| engine.is_follower) else {
            continue;
        };
        let worker = &engine.definition;
        if let Some(address) = &worker.spec.address {
            followers
                .entry(address.clone())
                .or_default()
                .push(worker.clone());
        }
        if worker.lacks_events() {
            pod.make_part(
                "the pod runs ranks without KV events, which belong to its leader's worker".into(),
            );
        }
    }
    for pod in evaluated {
        let Some(engine) = pod.engine.as_mut().filter(|engine| !engine.is_follower) else {
            continue;
        };
        let worker = &mut engine.definition;
        let own_followers = worker
            .spec
            .address
            .as_ref()
            .and_then(|address| followers.get(address));
        let mut ranks = worker.ranks();
        for follower in own_followers.into_iter().flatten() {
            ranks.extend(follower.ranks());
            for stream in &follower.streams {
                ranks.remove(&stream.dp_rank);
            }
        }
        worker.set_ranks(ranks);
        if worker.ranks().is_empty() {
            pod.make_part("the pod runs only the HTTP server".into());
        }
    }
}

/// Returns the selected Services that route to each pod, by pod UID.
fn services_by_pod(objects: &KubeObjects) -> BTreeMap<&str, BTreeSet<&ObjectName>> {
    let wanted: BTreeMap<(&str, &str), &ObjectName> = objects
        .services
        .iter()
        .map(|service| {
            (
                (service.name.namespace.as_str(), service.name.name.as_str()),
                &service.name,
            )
        })
        .collect();
    let mut by_pod: BTreeMap<&str, BTreeSet<&ObjectName>> = BTreeMap::new();
    for slice in &objects.slices {
        if let Some(service) = wanted.get(&(slice.name.namespace.as_str(), slice.service.as_str()))
        {
            for pod in &slice.pods {
                by_pod.entry(pod).or_default().insert(service);
            }
        }
    }
    by_pod
}

/// Returns a report that says which selectors match the pod.
fn selected_by(
    pod: &Pod,
    services: Option<&BTreeSet<&ObjectName>>,
    config: &DiscoveryConfig,
) -> PodReport {
    let mut report = PodReport::for_pod(pod);
    report.services = services
        .into_iter()
        .flatten()
        .map(|service| service.name.clone())
        .collect();
    report.by_pod_selector = config
        .pod_selector
        .as_ref()
        .is_some_and(|s| s.matches(&pod.labels));
    if !report.is_selected() {
        report.verdict = Verdict::NotSelected {
            failed: failed_terms(pod, config),
        };
    }
    report
}

/// Returns a worker with only an id and an address, if the pod's engine can be asked what it
/// serves.
fn candidate(pod: &EnginePod<'_>, report: &mut PodReport) -> Option<WorkerDefinition> {
    let address = pod.http_address().filter(|_| !pod.is_follower())?;
    if matches!(
        report.verdict,
        Verdict::NoEngine { .. } | Verdict::Refused { .. }
    ) {
        report.notes.push(format!(
            "a node also asks {address} whether it is an engine"
        ));
    }
    let worker_id = pod.worker_id()?;
    let tenant = pod.config.tenant.clone();
    let raw = RawWorker {
        worker_id,
        tenant,
        address: Some(address),
        ..RawWorker::default()
    };
    // Clear `from_engine`, the set of fields that the node's engine poller would fill with the
    // engine's reported values. Discovery fills them in itself.
    Some(WorkerDefinition {
        from_engine: BTreeSet::new(),
        ..raw.check(GapPolicy::default()).ok()?
    })
}

fn failed_terms(pod: &Pod, config: &DiscoveryConfig) -> Vec<String> {
    let mut failed = Vec::new();
    if let Some(selector) = &config.pod_selector {
        failed.extend(selector.failing(&pod.labels).map(|term| {
            let key = &term.key;
            match pod.labels.get(key) {
                Some(value) => format!("{term}: the pod has {key}={value}"),
                None => format!("{term}: the pod has no label {key}"),
            }
        }));
    }
    if config.service_selector.is_some() {
        failed.push("no selected Service routes to the pod".to_owned());
    }
    failed
}

/// Resolves conflicts between engines that claim the same endpoint: the newest keeps it. Two pods
/// cannot share an address, so the data of the older one is outdated.
fn resolve_endpoint_conflicts(evaluated: &mut [EvaluatedPod]) {
    // Maps each endpoint to the position and recency of the newest engine that claims it.
    let mut owners: BTreeMap<String, (usize, Recency)> = BTreeMap::new();
    for (number, pod) in evaluated.iter().enumerate() {
        let Some(engine) = &pod.engine else { continue };
        for endpoint in claimed_endpoints(engine) {
            match owners.get(endpoint) {
                Some((_, recency)) if *recency >= engine.recency => {}
                _ => drop(owners.insert(endpoint.clone(), (number, engine.recency.clone()))),
            }
        }
    }
    for number in 0..evaluated.len() {
        let Some(engine) = evaluated.get(number).and_then(|pod| pod.engine.as_ref()) else {
            continue;
        };
        let lost = claimed_endpoints(engine).into_iter().find_map(|endpoint| {
            let (owner, _) = owners.get(endpoint).filter(|(owner, _)| *owner != number)?;
            Some((endpoint.clone(), *owner))
        });
        let Some((endpoint, owner)) = lost else {
            continue;
        };
        let owner = evaluated
            .get(owner)
            .map_or_else(String::new, |pod| pod.report.pod.clone());
        if let Some(EvaluatedPod { report, engine }) = evaluated.get_mut(number) {
            *engine = None;
            report.verdict = Verdict::Refused {
                reason: format!("{endpoint} belongs to {owner}, which is newer"),
            };
        }
    }
}

/// Returns the event endpoints of an engine, or its own address if it has none.
fn claimed_endpoints(engine: &FoundEngine) -> Vec<&String> {
    let worker = &engine.definition;
    if worker.lacks_events() && !engine.is_follower {
        return worker.spec.address.iter().collect();
    }
    worker
        .streams
        .iter()
        .map(|stream| &stream.endpoint)
        .collect()
}

fn selection(
    objects: &KubeObjects,
    config: &DiscoveryConfig,
    evaluated: &[EvaluatedPod],
) -> Selection {
    let reports = || evaluated.iter().map(|pod| &pod.report);
    let count_selected = |is: fn(&Verdict) -> bool| {
        reports()
            .filter(|report| report.is_selected() && is(&report.verdict))
            .count()
    };
    let services = objects.services.iter().map(|service| {
        let name = &service.name;
        let is_backend = |report: &&PodReport| {
            report.namespace() == name.namespace && report.services.contains(&name.name)
        };
        let others = objects
            .slices
            .iter()
            .filter(|slice| slice.name.namespace == name.namespace && slice.service == name.name)
            .map(|slice| slice.other_endpoints)
            .sum();
        ServiceReport {
            service: name.to_string(),
            pods: reports().filter(is_backend).count(),
            engines: reports()
                .filter(is_backend)
                .filter(|report| report.is_engine())
                .count(),
            others,
        }
    });
    let mut services: Vec<ServiceReport> = services.collect();
    services.sort_by(|a, b| a.service.cmp(&b.service));
    Selection {
        pod_selector: config.pod_selector.as_ref().map(ToString::to_string),
        service_selector: config.service_selector.as_ref().map(ToString::to_string),
        pods: objects.pods.len(),
        selected: reports().filter(|report| report.is_selected()).count(),
        engines: evaluated.iter().filter(|pod| pod.engine.is_some()).count(),
        starting: count_selected(|verdict| matches!(verdict, Verdict::NotYet { .. })),
        ended: count_selected(|verdict| matches!(verdict, Verdict::Gone { .. })),
        services,
    }
}

#[cfg(test)]
#[path = "engines_test.rs"]
pub(crate) mod tests;
