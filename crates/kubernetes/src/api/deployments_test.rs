//! Runs discovery on the pods of other projects' own examples. `testing/deployments/README.md`
//! describes the files.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use kvindex_core::EngineKind;
use kvindex_core::command::GapPolicy;
use kvindex_engines::workers::{KvProperty, PairProfile};
use serde::Deserialize;
use serde_json::{Value, json};

use super::convert;
use crate::config::DiscoveryConfig;
use crate::engines::{Evaluation, evaluate};
use crate::facts::{EngineFacts, KnownFacts};
use crate::objects::KubeObjects;

#[derive(Deserialize)]
struct Deployment {
    selector: String,
    pods: Vec<WrittenPod>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct WrittenPod {
    name: String,
    labels: BTreeMap<String, String>,
    containers: Vec<Value>,
    #[serde(default)]
    init_containers: Vec<Value>,
    #[serde(default)]
    volumes: Vec<Value>,
    expected: ExpectedPod,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ExpectedPod {
    engine: String,
    role: String,
    ranks: Vec<u32>,
    streams: BTreeMap<u32, u16>,
    port: Option<u16>,
    port_per_rank: bool,
    leader: Option<String>,
    proxy: Option<String>,
    needs_answer: bool,
}

/// What a router must know about one rank.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct ReachedRank {
    address: String,
    rank: u32,
    engine: String,
    role: String,
    stream: Option<String>,
    proxy: Option<String>,
}

impl Deployment {
    fn pod(&self, name: &str) -> &WrittenPod {
        self.pods.iter().find(|pod| pod.name == name).unwrap()
    }

    fn pod_ip(&self, name: &str) -> String {
        let number = self.pods.iter().position(|pod| pod.name == name);
        format!("10.0.0.{}", number.unwrap() + 1)
    }

    /// Returns the pod as the API server has it once its containers run.
    fn running(&self, pod: &WrittenPod) -> Value {
        let statuses = |containers: &[Value]| {
            let status =
                |container: &Value| json!({"name": container["name"], "state": {"running": {}}});
            containers.iter().map(status).collect::<Vec<_>>()
        };
        json!({
            "metadata": {"namespace": "default", "name": pod.name, "uid": pod.name, "labels": pod.labels},
            "spec": {
                "containers": pod.containers,
                "initContainers": pod.init_containers,
                "volumes": pod.volumes,
            },
            "status": {
                "phase": "Running",
                "podIP": self.pod_ip(&pod.name),
                "conditions": [{"type": "Ready", "status": "True"}],
                "containerStatuses": statuses(&pod.containers),
                "initContainerStatuses": statuses(&pod.init_containers),
            },
        })
    }

    /// Runs discovery before and after the engines have answered whose pods do not show them.
    fn discover(&self, selector: &str) -> Evaluation {
        let config = DiscoveryConfig {
            pod_selector: Some(selector.parse().unwrap()),
            ..DiscoveryConfig::default()
        };
        let pods = self.pods.iter().map(|pod| {
            let object = serde_json::from_value(self.running(pod)).unwrap();
            Arc::new(convert::pod(object, &config.labels))
        });
        let objects = KubeObjects {
            pods: pods.collect(),
            ..KubeObjects::default()
        };
        let unasked = evaluate(&objects, &KnownFacts::new(), &config, GapPolicy::Purge);
        let mut facts = KnownFacts::new();
        for pod in self.pods.iter().filter(|pod| pod.expected.needs_answer) {
            let address = self.rank_address(pod, 0);
            let mut asked = unasked.candidates.values();
            let worker = asked.find(|worker| worker.spec.address.as_ref() == Some(&address));
            let answer = EngineFacts {
                kind: Some(EngineKind::Vllm),
                version: Some("0.36.0".into()),
                model: Some("m".into()),
                ..EngineFacts::default()
            };
            facts.insert(worker.unwrap().spec.id.to_string(), answer);
        }
        evaluate(&objects, &facts, &config, GapPolicy::Purge)
    }

    fn rank_address(&self, pod: &WrittenPod, local_rank: u16) -> String {
        let leader = pod.expected.leader.as_ref();
        let server = leader.map_or(pod, |name| self.pod(name));
        let mut port = server.expected.port.unwrap();
        if server.expected.port_per_rank {
            port += local_rank;
        }
        format!("{}:{port}", self.pod_ip(&server.name))
    }

    fn expected_ranks(&self) -> BTreeSet<ReachedRank> {
        let mut ranks = BTreeSet::new();
        for pod in &self.pods {
            let expected = &pod.expected;
            let endpoint = |port| format!("tcp://{}:{port}", self.pod_ip(&pod.name));
            let proxy = |name: &String| self.rank_address(self.pod(name), 0);
            for (rank, local_rank) in expected.ranks.iter().zip(0..) {
                ranks.insert(ReachedRank {
                    address: self.rank_address(pod, local_rank),
                    rank: *rank,
                    engine: expected.engine.clone(),
                    role: expected.role.clone(),
                    stream: expected.streams.get(rank).map(endpoint),
                    proxy: expected.proxy.as_ref().map(proxy),
                });
            }
        }
        ranks
    }
}

fn found_ranks(found: &Evaluation) -> Vec<ReachedRank> {
    let mut ranks = Vec::new();
    for worker in found.engines.values().map(|engine| &engine.definition) {
        for rank in worker.ranks() {
            let address = worker.rank_address(rank).or(worker.spec.address.clone());
            let stream = worker.streams.iter().find(|stream| stream.dp_rank == rank);
            ranks.push(ReachedRank {
                address: address.unwrap_or_default(),
                rank: rank.0,
                engine: worker.spec.engine.name().to_owned(),
                role: worker.spec.role.clone().unwrap_or_default(),
                stream: stream.map(|stream| stream.endpoint.clone()),
                proxy: worker.pd_proxy.clone(),
            });
        }
    }
    ranks.sort();
    ranks
}

fn deployments() -> BTreeMap<String, Deployment> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../testing/deployments");
    let mut deployments = BTreeMap::new();
    for entry in folder.read_dir().unwrap() {
        let path = entry.unwrap().path();
        if path.extension().is_some_and(|ending| ending == "yaml") {
            let name = path.file_name().unwrap().to_string_lossy().into_owned();
            let text = std::fs::read_to_string(&path).unwrap();
            deployments.insert(name, serde_saphyr::from_str(&text).unwrap());
        }
    }
    assert!(!deployments.is_empty());
    deployments
}

#[test]
fn every_rank_of_a_real_deployment_is_found_once_and_nothing_else_is() {
    let mut differences = Vec::new();
    for (name, deployment) in deployments() {
        let expected: Vec<_> = deployment.expected_ranks().into_iter().collect();
        for selector in [deployment.selector.as_str(), "!matches-every-pod"] {
            let found = deployment.discover(selector);
            let ranks = found_ranks(&found);
            if ranks != expected {
                let pods = &found.pods;
                differences.push(format!(
                    "{name} with {selector}\nfound {ranks:?}\nexpected {expected:?}\n{pods:?}"
                ));
            }
        }
    }
    assert!(differences.is_empty(), "{}", differences.join("\n\n"));
}

#[test]
fn the_roles_of_a_real_deployment_pair_without_a_label() {
    for (name, deployment) in deployments() {
        let found = deployment.discover(&deployment.selector);
        let profiles = |role: &str| -> Vec<PairProfile> {
            let workers = found.engines.values().map(|engine| &engine.definition);
            workers
                .filter(|worker| worker.spec.role.as_deref() == Some(role))
                .map(PairProfile::from_worker)
                .collect()
        };
        for prefill in profiles("prefill") {
            for decode in profiles("decode") {
                assert_eq!(prefill.conflict(&decode), None, "{name}");
            }
        }
    }
}

#[test]
fn the_volume_with_infernexs_model_is_the_origin_of_its_files() {
    let deployments = deployments();
    let deployment = &deployments["infernex-pd-data-parallel.yaml"];
    let found = deployment.discover(&deployment.selector);
    let origins: BTreeSet<_> = found
        .engines
        .values()
        .map(|engine| engine.definition.transfer.property(KvProperty::ModelFiles))
        .collect();
    assert_eq!(origins.len(), 1, "{origins:?}");
    assert!(origins.first().unwrap().is_some());
}

#[test]
fn only_servers_of_engines_are_asked_and_get_the_key() {
    for (name, deployment) in deployments() {
        let servers: BTreeSet<_> = deployment
            .expected_ranks()
            .into_iter()
            .map(|rank| rank.address)
            .collect();
        let found = deployment.discover(&deployment.selector);
        for asked in found.candidates.values() {
            let address = asked.spec.address.as_ref().unwrap();
            assert!(servers.contains(address), "{name}: {}", asked.spec.id);
        }
    }
}
