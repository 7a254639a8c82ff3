//! Tests of which pods are engines, and why others are not.

use std::sync::Arc;

use super::*;
use crate::command_line::{ANY_IPV4, EngineFlags};
use crate::config::PortRef;
use crate::facts::EngineFacts;
use crate::facts::RankPorts;
use crate::objects::{Container, ContainerRun, KubeService, Port, Slice};
use crate::programs::OtherProgram;
use crate::shell::Variables;
use kvindex_engines::workers::WorkerDefinition;
use kvindex_net::IpFamily;

pub(crate) fn settings() -> DiscoveryConfig {
    DiscoveryConfig {
        pod_selector: Some("app=vllm".parse().unwrap()),
        ..DiscoveryConfig::default()
    }
}

pub(crate) fn name(text: &str) -> ObjectName {
    ObjectName {
        namespace: "ns".into(),
        name: text.into(),
    }
}

pub(crate) fn port(name: &str, number: u16) -> Port {
    Port {
        name: name.into(),
        number,
    }
}

/// A running engine pod.
pub(crate) fn pod(called: &str, address: &str) -> Pod {
    let labels = [("app", "vllm"), ("openfuyao.com/model", "qwen")];
    Pod {
        name: name(called),
        host_name: called.into(),
        uid: format!("uid-{called}"),
        labels: labels
            .map(|(key, value)| (key.to_owned(), value.to_owned()))
            .into(),
        annotations: BTreeMap::new(),
        addresses: vec![address.parse().unwrap()],
        phase: "Running".into(),
        deleted_by: None,
        ready: true,
        created: 1000,
        containers: vec![Container {
            name: "engine".into(),
            ports: vec![
                port("http", 8000),
                port("zmq-pub", 5557),
                port("zmq-replay", 5600),
            ],
            run: Some(ContainerRun {
                started: 1010,
                restarts: 0,
                id: "containerd://1".into(),
            }),
            waiting_reason: String::new(),
            image: None,
            other_program: None,
            flags: None,
        }],
    }
}

/// Makes a pod one that is being deleted, and whose engine has stopped.
pub(crate) fn end_deletion(pod: &mut Pod) {
    pod.deleted_by = Some(2000);
    pod.containers[0].run = None;
}

pub(crate) fn engine(called: &str, role: &str) -> (WorkerId, FoundEngine) {
    let mut pod = pod(called, "10.0.0.1");
    pod.labels
        .insert("openfuyao.com/pdRole".into(), role.into());
    let found = evaluate(
        &seen(vec![pod]),
        &KnownFacts::new(),
        &settings(),
        GapPolicy::Purge,
    );
    found.engines.into_iter().next().unwrap()
}

pub(crate) fn seen(pods: Vec<Pod>) -> KubeObjects {
    KubeObjects {
        pods: pods.into_iter().map(Arc::new).collect(),
        ..KubeObjects::default()
    }
}

fn found(pods: Vec<Pod>) -> Evaluation {
    evaluate(
        &seen(pods),
        &KnownFacts::new(),
        &settings(),
        GapPolicy::Purge,
    )
}

/// Returns the verdict on one pod after changing the pod and the settings.
fn verdict(change: impl FnOnce(&mut Pod, &mut DiscoveryConfig)) -> PodReport {
    let mut pod = pod("p", "10.0.0.1");
    let mut settings = settings();
    change(&mut pod, &mut settings);
    evaluate(
        &seen(vec![pod]),
        &KnownFacts::new(),
        &settings,
        GapPolicy::Purge,
    )
    .pods
    .remove(0)
}

fn only(found: &Evaluation) -> &WorkerDefinition {
    assert_eq!(found.engines.len(), 1, "{:?}", found.pods);
    &found.engines.values().next().unwrap().definition
}

#[test]
fn pod_labels_and_ports_define_a_worker() {
    let mut pod = pod("vllm-0", "10.0.0.1");
    for (key, value) in [
        ("openfuyao.com/engine", "sglang"),
        ("openfuyao.com/pdRole", "prefill"),
        ("openfuyao.com/pdGroupID", "g1"),
        ("openfuyao.com/dpSize", "2"),
        ("openfuyao.com/tpSize", "8"),
        ("pod-template-hash", "abc"),
    ] {
        pod.labels.insert(key.into(), value.into());
    }
    let found = found(vec![pod]);
    let definition = only(&found);
    let spec = &definition.spec;
    assert_eq!(
        (spec.model.as_str(), spec.engine),
        ("qwen", kvindex_core::EngineKind::Sglang)
    );
    assert_eq!(
        (spec.role.as_deref(), spec.pd_group.as_deref()),
        (Some("prefill"), Some("g1"))
    );
    assert_eq!(spec.address.as_deref(), Some("10.0.0.1:8000"));
    assert_eq!(spec.pod.as_ref().unwrap().uid, "uid-vllm-0");
    assert_eq!(
        spec.labels.get("openfuyao.com/tpSize").map(String::as_str),
        Some("8")
    );
    assert!(
        !spec.labels.contains_key("pod-template-hash"),
        "this label changes with every rollout"
    );
    let streams: Vec<_> = definition
        .streams
        .iter()
        .map(|s| {
            (
                s.dp_rank.0,
                s.endpoint.as_str(),
                s.replay_endpoint.as_deref().unwrap(),
            )
        })
        .collect();
    let expected = [
        (0, "tcp://10.0.0.1:5557", "tcp://10.0.0.1:5600"),
        (1, "tcp://10.0.0.1:5558", "tcp://10.0.0.1:5601"),
    ];
    assert_eq!(streams, expected);
    assert!(spec.id.as_str().starts_with("ns.vllm-0."), "{}", spec.id);
}

#[test]
fn worker_id_identifies_one_container_run() {
    let id = |change: &dyn Fn(&mut Pod)| {
        let mut pod = pod("p", "10.0.0.1");
        change(&mut pod);
        only(&found(vec![pod])).spec.id.clone()
    };
    let first = id(&|_| ());
    let same: [&dyn Fn(&mut Pod); 4] = [
        &|_| (),
        &|pod| pod.ready = false,
        &|pod| drop(pod.labels.insert("more".into(), "labels".into())),
        &|pod| pod.addresses = vec!["10.0.0.9".parse().unwrap()],
    ];
    for change in same {
        assert_eq!(id(change), first);
    }
    let others: [&dyn Fn(&mut Pod); 5] = [
        &|pod| pod.uid = "another".into(),
        &|pod| pod.containers[0].run.as_mut().unwrap().restarts = 1,
        &|pod| pod.containers[0].run.as_mut().unwrap().started = 1011,
        &|pod| pod.containers[0].run.as_mut().unwrap().id = "containerd://2".into(),
        &|pod| pod.containers[0].ports[1].number = 5558,
    ];
    let mut all: BTreeSet<WorkerId> = others.into_iter().map(id).collect();
    all.insert(first);
    assert_eq!(all.len(), 6, "each is another container run: {all:?}");
}

#[test]
fn readiness_of_a_pod_changes_its_worker_and_keeps_its_blocks() {
    let worker = |ready| {
        let mut pod = pod("p", "10.0.0.1");
        pod.ready = ready;
        only(&found(vec![pod])).clone()
    };
    assert!(!worker(true).pod_unready);
    assert!(worker(false).pod_unready);
    assert!(
        worker(true).keeps_blocks_under(&worker(false), kvindex_core::internal::Version::NEWEST)
    );
}

#[test]
fn worker_id_of_a_long_pod_name_is_bounded() {
    let mut long = pod("p", "10.0.0.1");
    long.name = ObjectName {
        namespace: "n".repeat(63),
        name: "p".repeat(253),
    };
    let id = only(&found(vec![long])).spec.id.clone();
    assert!(
        id.as_str().len() <= kvindex_core::limits::MAX_NAME_BYTES,
        "{}",
        id.as_str().len()
    );
}

#[test]
fn excluded_pods_have_a_reason() {
    type Change = fn(&mut Pod, &mut DiscoveryConfig);
    let cases: [(&str, Change, &str, &str); 13] = [
        (
            "not selected",
            |p, _| drop(p.labels.insert("app".into(), "proxy".into())),
            "not_selected",
            "the pod has app=proxy",
        ),
        (
            "no such label",
            |p, _| drop(p.labels.remove("app")),
            "not_selected",
            "no label app",
        ),
        ("deleted", |p, _| end_deletion(p), "gone", "being deleted"),
        ("failed", |p, _| p.phase = "Failed".into(), "gone", "Failed"),
        (
            "succeeded",
            |p, _| p.phase = "Succeeded".into(),
            "gone",
            "Succeeded",
        ),
        (
            "a proxy",
            |p, _| drop(p.containers[0].ports.remove(1)),
            "no_engine",
            "no port is named zmq-pub (http 8000",
        ),
        (
            "no ports",
            |p, _| p.containers[0].ports.clear(),
            "no_engine",
            "none declared",
        ),
        (
            "crashed",
            |p, _| {
                p.containers[0].run = None;
                p.containers[0].waiting_reason = "CrashLoopBackOff".into();
            },
            "not_yet",
            "CrashLoopBackOff",
        ),
        (
            "no address",
            |p, _| p.addresses.clear(),
            "not_yet",
            "no address",
        ),
        (
            "no model",
            |p, _| drop(p.labels.remove("openfuyao.com/model")),
            "refused",
            "openfuyao.com/model",
        ),
        (
            "engine",
            |p, _| drop(p.labels.insert("openfuyao.com/engine".into(), "tgi".into())),
            "refused",
            "tgi",
        ),
        (
            "ranks",
            |p, _| drop(p.labels.insert("openfuyao.com/dpSize".into(), "two".into())),
            "refused",
            "dpSize=two",
        ),
        (
            "ports meet",
            |p, _| drop(p.labels.insert("openfuyao.com/dpSize".into(), "100".into())),
            "refused",
            "dpSize: ",
        ),
    ];
    for (case, change, word, part) in cases {
        let report = verdict(change);
        let reason = report.verdict.reason();
        assert_eq!(
            (report.verdict.name(), reason.contains(part)),
            (word, true),
            "{case}: {reason}"
        );
    }
}

#[test]
fn unnamed_ports_are_found_by_number() {
    let unnamed = |pod: &mut Pod| pod.containers[0].ports = vec![port("", 8000), port("", 7777)];
    let report = verdict(|pod, settings| {
        unnamed(pod);
        settings.ports.publish = PortRef::Number(7777);
        settings.ports.replay = PortRef::Number(7800);
    });
    assert!(report.is_engine(), "{report:?}");
    assert_eq!(report.streams, ["tcp://10.0.0.1:7777"]);
    let report = verdict(|pod, settings| {
        pod.containers[0].ports.clear();
        settings.ports.publish = PortRef::Number(7777);
    });
    assert!(
        report.is_engine(),
        "the only container is the engine's: {report:?}"
    );
    let report = verdict(|pod, settings| {
        pod.containers[0].ports.clear();
        pod.containers.push(pod.containers[0].clone());
        settings.ports.publish = PortRef::Number(7777);
    });
    assert!(
        report.verdict.reason().contains("2 containers"),
        "{report:?}"
    );
}

#[test]
fn missing_ports_and_unknown_roles_are_noted() {
    let report = verdict(|pod, _| pod.containers[0].ports = vec![port("zmq-pub", 5557)]);
    assert!(report.is_engine() && report.notes.len() == 2, "{report:?}");
    let report = verdict(|pod, _| {
        drop(
            pod.labels
                .insert("openfuyao.com/pdRole".into(), "router".into()),
        );
    });
    assert_eq!((report.is_engine(), report.role.as_str()), (true, "router"));
    assert!(report.notes[0].contains("unknown role"), "{report:?}");
}

#[test]
fn label_and_declared_port_count_where_the_command_line_does_not_tell() {
    for (script, expected) in [
        ("llama-server --model m.gguf", 8080),
        ("bash /start_with_lmcache.sh", 8080),
        ("vllm serve m --config c.yaml", 8080),
        ("vllm serve m --port $PORT", 8080),
        ("vllm serve m --port 9000", 9000),
        ("vllm serve m", 8000),
    ] {
        let arguments = || ["sh", "-c", script].map(str::to_owned).into();
        let mut pod = pod("p", "10.0.0.1");
        pod.labels
            .insert("openfuyao.com/engine".into(), "other".into());
        let container = &mut pod.containers[0];
        container.ports = vec![port("", 8080)];
        container.flags = EngineFlags::parse(arguments(), Variables::default(), None);
        container.other_program = OtherProgram::find(arguments(), Variables::default());
        let address = only(&found(vec![pod])).spec.address.clone();
        assert_eq!(address, Some(format!("10.0.0.1:{expected}")), "{script}");
    }
}

#[test]
fn first_rank_of_the_flags_outranks_the_numbers_in_metrics() {
    let script = "vllm serve m -dp 4 -dpl 2 -dpr 2 -dph";
    let arguments = ["sh", "-c", script].map(str::to_owned).into();
    let mut pod = pod("p", "10.0.0.1");
    pod.containers[0].flags = EngineFlags::parse(arguments, Variables::default(), None);
    let id = only(&found(vec![pod.clone()])).spec.id.to_string();
    for reported in [[0, 1], [2, 3]] {
        let answer = EngineFacts {
            ranks: Some(reported.into()),
            ..EngineFacts::default()
        };
        let facts = [(id.clone(), answer)].into();
        let found = evaluate(
            &seen(vec![pod.clone()]),
            &facts,
            &settings(),
            GapPolicy::Purge,
        );
        assert_eq!(found.pods[0].ranks, [2, 3], "{reported:?}");
    }
}

#[test]
fn model_name_can_come_from_an_annotation() {
    let mut pod = pod("p", "10.0.0.1");
    pod.labels.remove("openfuyao.com/model");
    pod.annotations
        .insert("openfuyao.com/model".into(), "Qwen/Qwen3-8B".into());
    assert_eq!(only(&found(vec![pod])).spec.model, "Qwen/Qwen3-8B");
}

#[test]
fn preferred_ip_family_is_used_if_available() {
    let mut both = pod("p", "10.0.0.1");
    both.addresses.push("fd00::1".parse().unwrap());
    for (family, address) in [
        (IpFamily::Any, "10.0.0.1:8000"),
        (IpFamily::Ipv4, "10.0.0.1:8000"),
        (IpFamily::Ipv6, "[fd00::1]:8000"),
    ] {
        let settings = DiscoveryConfig {
            family,
            ..settings()
        };
        let found = evaluate(
            &seen(vec![both.clone()]),
            &KnownFacts::new(),
            &settings,
            GapPolicy::Purge,
        );
        assert_eq!(only(&found).spec.address.as_deref(), Some(address));
        assert_eq!(only(&found).streams[0].endpoint, "tcp://10.0.0.1:5557");
    }
    let report = verdict(|_, settings| settings.family = IpFamily::Ipv6);
    assert_eq!(
        report.streams,
        ["tcp://10.0.0.1:5557"],
        "a preference, not a requirement"
    );
    assert!(report.notes[0].contains("ip_family"), "{report:?}");
    let report = verdict(|pod, _| {
        pod.addresses = vec!["fe80::1".parse().unwrap(), "10.0.0.2".parse().unwrap()];
    });
    assert_eq!(
        report.streams,
        ["tcp://10.0.0.2:5557"],
        "a link-local address has no zone here"
    );
}

#[test]
fn events_come_from_the_address_that_the_engine_binds() {
    let ipv6_first: &[&str] = &["fd00::1", "10.0.0.1"];
    for (addresses, bound, endpoint) in [
        (ipv6_first, "0.0.0.0", "tcp://10.0.0.1:5557"),
        (ipv6_first, "10.0.0.1", "tcp://10.0.0.1:5557"),
        (ipv6_first, "::", "tcp://[fd00::1]:5557"),
        (ipv6_first, "fd00::1", "tcp://[fd00::1]:5557"),
        (ipv6_first, "fd00::9", "tcp://10.0.0.1:5557"),
        (&["fd00::1"], "0.0.0.0", "tcp://[fd00::1]:5557"),
    ] {
        let mut pod = pod("p", "10.0.0.1");
        pod.addresses = addresses.iter().map(|ip| ip.parse().unwrap()).collect();
        let id = only(&found(vec![pod.clone()])).spec.id.to_string();
        let facts = EngineFacts {
            publishers: vec![RankPorts {
                rank: 0,
                publish: 5557,
                replay: None,
                bound: bound.parse().unwrap(),
                snapshots: None,
            }],
            ..EngineFacts::default()
        };
        let known = [(id, facts)].into();
        let found = evaluate(&seen(vec![pod]), &known, &settings(), GapPolicy::Purge);
        assert_eq!(only(&found).streams[0].endpoint, endpoint, "{bound}");
    }
}

fn service(called: &str, pods: &[&str]) -> (KubeService, Slice) {
    let slice = Slice {
        name: name(&format!("{called}-x")),
        service: called.into(),
        pods: pods.iter().map(|pod| format!("uid-{pod}")).collect(),
        other_endpoints: 0,
    };
    (KubeService { name: name(called) }, slice)
}

fn behind(
    services: Vec<(KubeService, Slice)>,
    pods: Vec<Pod>,
    settings: &DiscoveryConfig,
) -> Evaluation {
    let (services, slices): (Vec<_>, Vec<_>) = services.into_iter().unzip();
    let seen = KubeObjects {
        services: services.into_iter().map(Arc::new).collect(),
        slices: slices.into_iter().map(Arc::new).collect(),
        ..seen(pods)
    };
    evaluate(&seen, &KnownFacts::new(), settings, GapPolicy::Purge)
}

#[test]
fn pods_are_selected_by_service_or_labels() {
    let mut other = pod("other", "10.0.0.2");
    other.labels.insert("app".into(), "else".into());
    let both = DiscoveryConfig {
        service_selector: Some("svc=yes".parse().unwrap()),
        ..settings()
    };
    let services = || vec![service("engines", &["other"])];
    let found = behind(services(), vec![pod("p", "10.0.0.1"), other.clone()], &both);
    assert_eq!(found.engines.len(), 2, "{:?}", found.pods);
    let service_workers: Vec<_> = found
        .engines
        .values()
        .map(|e| e.definition.spec.service.as_deref())
        .collect();
    assert_eq!(service_workers, [Some("engines"), None]);
    let services_only = DiscoveryConfig {
        pod_selector: None,
        ..both
    };
    let found = behind(
        services(),
        vec![pod("p", "10.0.0.1"), other],
        &services_only,
    );
    assert_eq!(found.engines.len(), 1, "{:?}", found.pods);
    assert_eq!(
        found.running_workers.len(),
        2,
        "the pod that is not selected still runs"
    );
}

#[test]
fn slices_of_other_services_are_ignored() {
    let settings = DiscoveryConfig {
        service_selector: Some("svc=yes".parse().unwrap()),
        pod_selector: None,
        ..settings()
    };
    let (mine, _) = service("mine", &[]);
    let (_, others) = service("others", &["p"]);
    let found = behind(vec![(mine, others)], vec![pod("p", "10.0.0.1")], &settings);
    assert_eq!((found.engines.len(), found.selection.selected), (0, 0));
    assert_eq!(
        found.selection.no_engines_reason().unwrap(),
        "no pod is selected by Service ns/mine"
    );
}

#[test]
fn service_with_only_a_proxy_pod_is_explained() {
    let mut proxy = pod("proxy", "10.0.0.2");
    proxy.containers[0].ports = vec![port("http", 8000)];
    let settings = DiscoveryConfig {
        service_selector: Some("svc=yes".parse().unwrap()),
        pod_selector: None,
        ..settings()
    };
    let pods = || vec![proxy.clone(), pod("prefill", "10.0.0.3")];
    let found = behind(vec![service("pd", &["proxy"])], pods(), &settings);
    assert_eq!((found.engines.len(), found.selection.selected), (0, 1));
    let why = found.selection.no_engines_reason().unwrap();
    assert!(
        why.contains("ns/pd") && why.contains("discovery.pod_selector"),
        "{why}"
    );
    let with_pods = DiscoveryConfig {
        pod_selector: Some("app=vllm".parse().unwrap()),
        ..settings
    };
    let found = behind(vec![service("pd", &["proxy"])], pods(), &with_pods);
    assert_eq!(
        (found.engines.len(), found.selection.no_engines_reason()),
        (1, None)
    );
}

#[test]
fn selection_has_no_error_while_pods_start_or_end() {
    let changed = |change: fn(&mut Pod)| {
        let mut pod = pod("p", "10.0.0.1");
        change(&mut pod);
        pod
    };
    let created = || changed(|pod| pod.containers[0].run = None);
    let crashed = || {
        changed(|pod| {
            pod.containers[0].run = None;
            pod.containers[0].waiting_reason = "CrashLoopBackOff".into();
        })
    };
    let nowhere = || changed(|pod| pod.addresses.clear());
    let deleted = || changed(end_deletion);
    let failed = || changed(|pod| pod.phase = "Failed".into());
    let proxy = || changed(|pod| drop(pod.containers[0].ports.remove(1)));
    let unnamed = || changed(|pod| drop(pod.labels.remove("openfuyao.com/model")));
    for pods in [
        vec![created()],
        vec![crashed()],
        vec![nowhere()],
        vec![deleted(), failed()],
        vec![proxy(), created()],
    ] {
        let selection = found(pods).selection;
        assert_eq!(
            (selection.engines, selection.no_engines_reason()),
            (0, None),
            "{selection:?}"
        );
    }
    for pods in [vec![proxy()], vec![unnamed()], vec![proxy(), deleted()]] {
        assert!(found(pods).selection.no_engines_reason().is_some());
    }
}

#[test]
fn shared_address_belongs_to_the_newest_pod() {
    let old = pod("old", "10.0.0.1");
    let mut new = pod("new", "10.0.0.1");
    new.containers[0].run.as_mut().unwrap().started = 2000;
    for pods in [
        vec![old.clone(), new.clone()],
        vec![new.clone(), old.clone()],
    ] {
        let found = found(pods);
        assert!(
            only(&found).spec.id.as_str().starts_with("ns.new."),
            "{:?}",
            found.pods
        );
        let old = found
            .pods
            .iter()
            .find(|report| report.pod == "ns/old")
            .unwrap();
        assert!(
            old.verdict.reason().contains("belongs to ns/new"),
            "{old:?}"
        );
    }
    // Each further rank uses the next port, which may be another engine's.
    let mut two_ranks = pod("ranks", "10.0.0.1");
    two_ranks
        .labels
        .insert("openfuyao.com/dpSize".into(), "2".into());
    new.containers[0].ports[1].number = 5558;
    assert!(
        only(&found(vec![two_ranks, new]))
            .spec
            .id
            .as_str()
            .starts_with("ns.new.")
    );
}

/// After a restart, a node must not take a worker back to its command line while the engine does
/// not answer.
#[test]
fn registered_worker_stands_in_for_the_answer_of_its_engine() {
    let mut pod = pod("p", "10.0.0.1");
    pod.labels.remove("openfuyao.com/model");
    pod.containers[0].ports.truncate(1);
    pod.containers[0].image = Some(kvindex_core::EngineKind::Vllm);
    let with = |facts: KnownFacts| {
        evaluate(
            &seen(vec![pod.clone()]),
            &facts,
            &settings(),
            GapPolicy::Purge,
        )
    };
    let unasked = with(KnownFacts::new());
    assert!(unasked.engines.is_empty());
    let id = unasked.candidates.keys().next().unwrap().to_string();
    let answer = EngineFacts {
        kind: Some(kvindex_core::EngineKind::Sglang),
        version: Some("0.5.23".into()),
        model: Some("told".into()),
        role: Some("prefill".into()),
        ranks: Some(vec![2, 3]),
        publishers: [2, 3]
            .map(|rank| RankPorts {
                rank,
                publish: 7000 * rank,
                replay: Some(rank),
                bound: ANY_IPV4,
                snapshots: None,
            })
            .into(),
        has_port_per_rank: false,
    };
    let reported = with([(id.clone(), answer.clone())].into());
    assert_eq!(EngineFacts::from_worker(only(&reported)), Some(answer));
    assert_eq!(
        EngineFacts::from_worker(&engine("p", "prefill").1.definition),
        None,
        "it was never asked"
    );
}

#[test]
fn pod_whose_engine_tells_an_old_sglang_is_refused() {
    let mut pod = pod("p", "10.0.0.1");
    pod.containers[0].image = Some(kvindex_core::EngineKind::Vllm);
    let with = |facts: KnownFacts| {
        evaluate(
            &seen(vec![pod.clone()]),
            &facts,
            &settings(),
            GapPolicy::Purge,
        )
    };
    let id = only(&with(KnownFacts::new())).spec.id.to_string();
    let answer = EngineFacts {
        kind: Some(kvindex_core::EngineKind::Sglang),
        version: Some("0.5.5".into()),
        ..EngineFacts::default()
    };
    let reported = with([(id, answer)].into());
    assert!(reported.engines.is_empty());
    let Verdict::Refused { reason } = &reported.pods[0].verdict else {
        panic!("{:?}", reported.pods[0].verdict);
    };
    assert!(
        reason.starts_with("engine_version: SGLang 0.5.5 is not supported"),
        "{reason}"
    );
}

/// Returns what discovery finds at time 2000.
fn found_at_2000(pods: Vec<Pod>) -> Evaluation {
    let objects = KubeObjects {
        read_at: 2000,
        ..seen(pods)
    };
    evaluate(&objects, &KnownFacts::new(), &settings(), GapPolicy::Purge)
}

fn deleted_by(end: i64) -> Pod {
    Pod {
        deleted_by: Some(end),
        ..pod("vllm-0", "10.0.0.1")
    }
}

#[test]
fn terminating_pod_keeps_its_worker_without_requests_until_its_grace_period_ends() {
    let running = found(vec![pod("vllm-0", "10.0.0.1")]);
    let terminating = found_at_2000(vec![deleted_by(2100)]);
    let expected = WorkerDefinition {
        pod_unready: true,
        pod_terminating: true,
        ..only(&running).clone()
    };
    assert_eq!(only(&terminating), &expected);
    // A lost node never reports that the container has stopped.
    let lost = found_at_2000(vec![deleted_by(1900)]);
    assert!(lost.engines.is_empty());
    assert!(matches!(lost.pods[0].verdict, Verdict::Gone { .. }));
}

#[test]
fn successor_of_a_terminating_pod_is_another_worker_and_takes_over_its_address() {
    let successor = |address: &str| {
        let mut new = pod("vllm-0", address);
        new.uid = "new".into();
        new.containers[0].run.as_mut().unwrap().started = 1990;
        new
    };
    let same_name = found_at_2000(vec![deleted_by(2100), successor("10.0.0.2")]);
    assert_eq!(same_name.engines.len(), 2);
    let same_address = found_at_2000(vec![deleted_by(2100), successor("10.0.0.1")]);
    assert!(!only(&same_address).pod_terminating);
}

#[test]
fn labels_state_the_facts_about_transfers() {
    let mut labelled = pod("p", "10.0.0.1");
    for (key, value) in [
        ("kvindex.io/weights", "v1"),
        ("kvindex.io/peer-port", "6000"),
        ("kvindex.io/connector", "pigeon"),
    ] {
        labelled.labels.insert(key.into(), value.into());
    }
    let evaluation = found(vec![labelled]);
    let worker = only(&evaluation);
    let weights = kvindex_engines::workers::KvProperty::Weights;
    assert_eq!(worker.transfer.property(weights), Some("v1"));
    let peer = worker.peer_address(kvindex_core::DpRank(0)).unwrap();
    assert_eq!((peer.host.as_str(), peer.port), ("10.0.0.1", 6000));
    assert!(
        evaluation.pods[0]
            .notes
            .concat()
            .contains("is no connector")
    );
    assert!(
        !only(&found(vec![pod("p", "10.0.0.1")]))
            .transfer
            .may_transfer()
    );
}

#[test]
fn hash_settings_are_known_with_and_without_transfers() {
    let connector = r#"--kv-transfer-config '{"kv_connector":"NixlConnector"}'"#;
    for (variable, label, seed) in [
        (Some("42"), None, Some("42")),
        // The variable's value is in a Secret.
        (None, None, None),
        (None, Some("7"), Some("7")),
        (None, Some("seven"), None),
    ] {
        for flags in ["", "$HIDDEN_FLAGS", connector] {
            let mut variables = crate::shell::Variables::default();
            variables.set("PYTHONHASHSEED", variable.map(Into::into));
            let script = format!("vllm serve m --prefix-caching-hash-algo xxhash {flags}");
            let command = vec!["bash".into(), "-c".into(), script];
            let mut pod = pod("p", "10.0.0.1");
            pod.containers[0].flags =
                crate::command_line::EngineFlags::parse(command, variables, None);
            pod.labels
                .extend(label.map(|seed| ("kvindex.io/hash-seed".into(), seed.into())));

            let evaluation = found(vec![pod]);
            let worker = only(&evaluation);
            assert_eq!(worker.hash_algorithm(), Some("xxhash"), "{flags}");
            assert_eq!(worker.hash_seed(), seed, "{flags}");
            assert_eq!(worker.transfer.may_transfer(), flags == connector);
        }
    }
}

/// Returns the worker of a prefill pod that runs this script.
fn prefill_worker(script: &str) -> WorkerDefinition {
    let command = vec!["bash".into(), "-c".into(), script.to_owned()];
    let mut pod = pod("p", "10.0.0.1");
    pod.containers[0].flags = EngineFlags::parse(command, Variables::default(), None);
    pod.labels
        .insert("openfuyao.com/pdRole".into(), "prefill".into());
    let evaluation = found(vec![pod]);
    only(&evaluation).clone()
}

#[test]
fn written_revision_counts_beside_flags_that_cannot_be_read() {
    use kvindex_engines::workers::KvProperty;
    for flags in [
        "--tensor-parallel-size $TP",
        "--config /c.yaml",
        "--enable-prefix-caching $MORE",
        "--hf-config-path /configs/$NAME",
    ] {
        let worker = prefill_worker(&format!("vllm serve m --revision old {flags}"));
        let property = |property| worker.transfer.property(property);
        assert_eq!(property(KvProperty::Revision), Some("old"), "{flags}");
        let overrides = flags.contains("--hf-config-path").then_some("unreadable");
        assert_eq!(property(KvProperty::ModelOverrides), overrides, "{flags}");
    }
}

#[test]
fn pods_with_other_weights_conflict_before_their_engines_report() {
    use kvindex_engines::workers::PairProfile;
    for command in [
        "vllm serve --served-model-name m --model org/m-",
        "sglang serve --served-model-name m --model-path org/m-",
        "sglang serve --model-path m --revision r",
    ] {
        let profile =
            |version| PairProfile::from_worker(&prefill_worker(&format!("{command}{version}")));
        assert!(profile(1).conflict(&profile(2)).is_some(), "{command}");
        assert!(profile(1).conflict(&profile(1)).is_none(), "{command}");
    }
}

#[test]
fn flags_separate_pods_only_if_they_decide_the_kv() {
    use kvindex_engines::workers::PairProfile;
    let yarn = r#"--hf-overrides '{"rope": {"type": "yarn", "factor": 4}, "layers": 2}'"#;
    let respelled = r#"--hf_overrides='{"layers":2,"rope":{"factor":4,"type":"yarn"}}'"#;
    for (one, other, may_pair) in [
        ("", yarn, false),
        ("", "--hf-overrides.rope.factor 4", false),
        ("", "--rope-theta 5", false),
        ("", "--quantization fp8", false),
        ("", "--revision r", false),
        ("", "--revision $SECRET", false),
        ("", "--hf-overrides $SECRET", false),
        ("--revision $SECRET", "--revision $SECRET", true),
        ("", "--load-format dummy", false),
        ("--chat-template /a", "--chat-template /b", false),
        (yarn, &yarn.replace('4', "8"), false),
        (yarn, respelled, true),
        ("", "--hf-overrides {}", true),
        ("", "--load-format fastsafetensors", true),
        ("-tp 1", "-tp 8 --max-num-seqs 4 --enforce-eager", true),
    ] {
        for further in ["", "--config /c.yaml", "--port 8000 $MORE"] {
            let profile = |flags| {
                let script = format!("vllm serve m {flags} {further}");
                PairProfile::from_worker(&prefill_worker(&script))
            };
            let is_paired = profile(one).conflict(&profile(other)).is_none();
            assert_eq!(is_paired, may_pair, "{one} / {other} / {further}");
        }
    }
}

#[test]
fn report_of_development_mode_hides_no_flag_of_the_pod() {
    use kvindex_engines::workers::{KvIdentity, KvProperty, PairProfile, TransferSettings};
    let profile = |template: &str, has_report: bool| {
        let mut worker = prefill_worker(&format!("vllm serve m --chat-template {template}"));
        let mut report = TransferSettings::default();
        let identity = &mut report.identity;
        identity.set(KvProperty::ModelOverrides, KvIdentity::DEFAULT);
        worker.transfer.reported = has_report.then(|| Box::new(report));
        PairProfile::from_worker(&worker)
    };
    let reporting = profile("/a", true);
    assert!(reporting.conflict(&profile("/b", true)).is_some());
    assert_eq!(reporting.conflict(&profile("/a", false)), None);
}
