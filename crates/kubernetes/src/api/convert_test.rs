//! Tests of converting objects as an API server sends them.

use super::*;
use crate::config::DiscoveryConfig;
use serde_json::json;

fn read(pod: serde_json::Value) -> Pod {
    super::pod(
        serde_json::from_value(pod).unwrap(),
        &DiscoveryConfig::default().labels,
    )
}

#[test]
fn running_pod_is_converted() {
    let pod = read(json!({
        "metadata": {
            "namespace": "ns", "name": "vllm-0", "uid": "u", "creationTimestamp": "2026-01-01T00:00:00Z",
            "labels": {"app": "vllm"},
            "annotations": {"openfuyao.com/model": "Qwen/Qwen3-8B", "else": "dropped"},
        },
        "spec": {
            "containers": [{"name": "engine", "ports": [
                {"name": "zmq-pub", "containerPort": 5557},
                {"name": "dns", "containerPort": 53, "protocol": "UDP"},
            ]}],
            "initContainers": [{"name": "once"}, {"name": "side", "restartPolicy": "Always"}],
        },
        "status": {
            "phase": "Running", "podIP": "10.0.0.1", "podIPs": [{"ip": "10.0.0.1"}, {"ip": "fd00::1"}],
            "conditions": [{"type": "Ready", "status": "True"}],
            "containerStatuses": [{
                "name": "engine", "image": "", "imageID": "", "ready": true, "restartCount": 2,
                "containerID": "containerd://c", "state": {"running": {"startedAt": "2026-01-01T00:00:10Z"}},
            }],
        },
    }));
    assert_eq!(pod.name.to_string(), "ns/vllm-0");
    assert_eq!(
        pod.addresses,
        [
            "10.0.0.1".parse::<std::net::IpAddr>().unwrap(),
            "fd00::1".parse().unwrap()
        ]
    );
    assert!(pod.ready && !pod.is_terminating() && pod.phase == "Running");
    assert_eq!(pod.annotations.len(), 1);
    let names: Vec<&str> = pod.containers.iter().map(|c| c.name.as_str()).collect();
    assert_eq!(
        names,
        ["engine", "side"],
        "init containers that end are skipped"
    );
    let engine = &pod.containers[0];
    assert_eq!(
        engine.ports,
        [Port {
            name: "zmq-pub".into(),
            number: 5557
        }]
    );
    let run = engine.run.as_ref().unwrap();
    assert_eq!(
        (run.started - pod.created, run.restarts, run.id.as_str()),
        (10, 2, "containerd://c")
    );
}

#[test]
fn stopped_container_has_a_reason_instead_of_a_run() {
    let status = |state: serde_json::Value| {
        let pod = read(json!({
            "metadata": {"name": "p", "deletionTimestamp": "2026-01-01T00:00:00Z"},
            "spec": {"containers": [{"name": "engine"}]},
            "status": {"podIP": "10.0.0.1", "containerStatuses": [{
                "name": "engine", "image": "", "imageID": "", "ready": false, "restartCount": 0, "state": state,
            }]},
        }));
        assert!(pod.is_terminating() && !pod.ready && pod.addresses.len() == 1);
        assert_eq!(pod.containers[0].run, None);
        pod.containers[0].waiting_reason.clone()
    };
    assert_eq!(
        status(json!({"waiting": {"reason": "CrashLoopBackOff"}})),
        "CrashLoopBackOff"
    );
    assert_eq!(
        status(json!({"terminated": {"exitCode": 137, "reason": "OOMKilled"}})),
        "OOMKilled, exit code 137"
    );
    assert_eq!(status(json!({})), "");
}

#[test]
fn slice_contains_its_service_and_pod_uids() {
    let slice: EndpointSlice = serde_json::from_value(json!({
        "metadata": {"namespace": "ns", "name": "s-1", "labels": {"kubernetes.io/service-name": "s"}},
        "addressType": "IPv4",
        "endpoints": [
            {"addresses": ["10.0.0.1"], "targetRef": {"kind": "Pod", "name": "p", "uid": "u"}},
            {"addresses": ["10.0.0.2"], "targetRef": {"kind": "Node", "name": "n", "uid": "v"}},
            {"addresses": ["10.0.0.3"]},
        ],
    }))
    .unwrap();
    let slice = super::slice(slice).unwrap();
    assert_eq!(
        (slice.service.as_str(), slice.pods, slice.other_endpoints),
        ("s", vec!["u".to_owned()], 2)
    );
    let empty = json!({"metadata": {"name": "s-1", "labels": {"kubernetes.io/service-name": "s"}},
        "addressType": "IPv4", "endpoints": null});
    let empty: EndpointSlice = serde_json::from_value(empty).unwrap();
    assert!(
        super::slice(empty).unwrap().pods.is_empty(),
        "a Service without pods has no endpoints"
    );
    assert!(
        super::slice(EndpointSlice::default()).is_none(),
        "it belongs to no Service"
    );
}

#[test]
fn pods_with_one_path_differ_if_its_files_come_from_elsewhere() {
    let mounts = json!([
        {"name": "files", "mountPath": "/mnt/models"},
        {"name": "cache", "mountPath": "/mnt"},
    ]);
    let original = json!({
        "metadata": {"name": "p", "labels": {}},
        "spec": {
            "containers": [{
                "name": "engine", "command": ["vllm", "serve", "/mnt/models"], "volumeMounts": mounts,
            }],
            "initContainers": [{
                "name": "download", "image": "a", "args": ["s3://a/$(VERSION)"], "volumeMounts": mounts,
                "env": [{"name": "VERSION", "value": "a"}, {"name": "LEADER", "value": "a"}, {"name": "MODEL_ID", "value": "a"}],
                "envFrom": [{"configMapRef": {"name": "a"}}],
            }],
            "volumes": [
                {"name": "files", "persistentVolumeClaim": {"claimName": "a"}},
                {"name": "cache", "persistentVolumeClaim": {"claimName": "a"}},
            ],
        },
    });
    let settings_of = |pod: &serde_json::Value| {
        let engine = read(pod.clone()).containers.remove(0);
        engine.flags.unwrap().origin
    };
    let mut sglang = original.clone();
    sglang["spec"]["containers"][0]["command"] = json!([
        "python3",
        "-m",
        "sglang.launch_server",
        "--model-path",
        "/mnt/models"
    ]);
    let mut labelled = original.clone();
    labelled["metadata"]["labels"]["kvindex.io/weights"] = json!("v1");
    for (field, differs) in [
        ("/spec/volumes/0/persistentVolumeClaim/claimName", true),
        ("/spec/initContainers/0/image", true),
        ("/spec/initContainers/0/args/0", true),
        ("/spec/initContainers/0/env/0/value", true),
        ("/spec/initContainers/0/env/1/value", false),
        ("/spec/initContainers/0/env/2/value", true),
        ("/spec/initContainers/0/envFrom/0/configMapRef/name", true),
        ("/spec/volumes/1/persistentVolumeClaim/claimName", false),
        ("/metadata/name", false),
    ] {
        let is_changed = |pod: &serde_json::Value| {
            let mut other = pod.clone();
            *other.pointer_mut(field).unwrap() = json!("b");
            settings_of(&other) != settings_of(pod)
        };
        assert_eq!(is_changed(&original), differs, "{field}");
        assert_eq!(is_changed(&sglang), differs, "{field}");
        assert!(!is_changed(&labelled), "{field}");
    }
    let renamed = original.to_string().replace("files", "weights");
    let mut other_role: serde_json::Value = renamed.parse().unwrap();
    other_role["spec"]["containers"][0]["volumeMounts"][0]["readOnly"] = json!(true);
    assert_eq!(settings_of(&other_role), settings_of(&original));
}

#[test]
fn env_from_hides_the_values_of_unlisted_variables() {
    for (sources, port) in [
        (json!([]), Some(8001)),
        (json!([{"configMapRef": {"name": "c"}}]), None),
        (
            json!([{"secretRef": {"name": "s"}, "prefix": "HF_"}]),
            Some(8001),
        ),
    ] {
        let command = ["sh", "-c", "exec vllm serve m --port ${PORT:-8001}"];
        let pod = read(json!({
            "metadata": {"namespace": "ns", "name": "p"},
            "spec": {"containers": [{"name": "engine", "command": command, "envFrom": sources}]},
            "status": {},
        }));
        let flags = pod.containers[0].flags.as_ref().unwrap();
        assert_eq!(flags.http_port, port, "{sources}");
    }
}

#[test]
fn source_of_the_files_counts_wherever_the_pod_shows_it() {
    let empty = json!({"name": "files", "emptyDir": {}});
    let claim = json!({"name": "files", "persistentVolumeClaim": {"claimName": "VERSION"}});
    let serve = "vllm serve /models/m";
    for (script, variable, volume, differs) in [
        (
            format!("aws s3 sync s3://b/VERSION .; {serve}"),
            "A",
            &empty,
            true,
        ),
        (
            format!("hf download VERSION --local-dir=/models; {serve}"),
            "A",
            &empty,
            true,
        ),
        (
            "fetch VERSION /m && vllm serve /m".into(),
            "A",
            &empty,
            true,
        ),
        (format!("./fetch.sh; {serve}"), "MODEL_URI", &empty, true),
        ("vllm serve $(FROM_SECRET)".into(), "A", &claim, true),
        ("vllm serve --config /c.yaml".into(), "A", &claim, true),
        (
            format!("announce VERSION; {serve} --port VERSION"),
            "MAX_MODEL_LEN",
            &empty,
            false,
        ),
        ("vllm serve org/m".into(), "A", &claim, false),
    ] {
        let pod = json!({
            "metadata": {"name": "p"},
            "spec": {
                "containers": [{
                    "name": "engine", "command": ["sh", "-c", script],
                    "env": [{"name": variable, "value": "VERSION"}],
                    "volumeMounts": [{"name": "files", "mountPath": "/models"}],
                }],
                "volumes": [volume],
            },
        });
        let [old, new] = ["1", "2"].map(|version| {
            let pod = pod.to_string().replace("VERSION", version);
            let engine = read(pod.parse().unwrap()).containers.remove(0);
            engine.flags.unwrap().origin
        });
        assert_eq!(old != new, differs, "{script}");
    }
}
