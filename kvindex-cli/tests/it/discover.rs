//! Tests of `kvindex discover` with a fake Kubernetes API server.

use kubefake::{Access, Fake, Manifest, Resource};
use serde_json::Value;
use std::path::PathBuf;

use kvindex_testkit::{ReservedPort, wait};
use kvindex_testkit_node::Finished;

use crate::doctor::Dropping;
use crate::node::{Folder, kvindex};

const PODS: &str = "
kind: Pod
metadata:
  name: vllm-0
  labels: {app: vllm, openfuyao.com/model: qwen, openfuyao.com/pdRole: prefill}
spec:
  containers:
  - name: engine
    ports:
    - {name: http, containerPort: 8000}
    - {name: zmq-pub, containerPort: 5557}
status: {podIP: 10.0.0.7}
---
kind: Pod
metadata:
  name: vllm-1
  labels: {app: vllm}
spec:
  containers: [{name: engine, ports: [{name: zmq-pub, containerPort: 5557}]}]
---
kind: Pod
metadata: {name: proxy, labels: {app: proxy}}
spec:
  containers: [{name: proxy, ports: [{name: http, containerPort: 8000}]}]
---
kind: Service
metadata: {name: pd, labels: {svc: pd}}
spec: {selector: {app: proxy}}
";

/// A fake API server, stopped on drop, and a kubeconfig for it.
pub(crate) struct Kube {
    _runtime: tokio::runtime::Runtime,
    _port: ReservedPort,
    folder: Folder,
    pub(crate) fake: Fake,
    pub(crate) kubeconfig: PathBuf,
}

impl Kube {
    pub(crate) fn start(name: &str) -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap();
        let port = ReservedPort::new().unwrap();
        let fake = runtime.block_on(Fake::start(port.address())).unwrap();
        fake.apply(
            &Manifest::parse(PODS, "ai-inference").unwrap(),
            &Manifest::default(),
        );
        let folder = Folder::new(name);
        let kubeconfig = PathBuf::from(folder.file("kubeconfig"));
        fake.write_kubeconfig(&kubeconfig, "ai-inference", None)
            .unwrap();
        Self {
            _runtime: runtime,
            _port: port,
            folder,
            fake,
            kubeconfig,
        }
    }

    fn discover(&self, args: &[&str]) -> Finished {
        Finished::run(
            kvindex(&["discover"])
                .env("KUBECONFIG", &self.kubeconfig)
                .args(args),
        )
    }
}

#[test]
fn engines_are_listed_and_other_pods_explained() {
    let kube = Kube::start("discover-engines");
    let Finished { code, out, err } = kube.discover(&["--discovery-pod-selector", "app=vllm"]);
    assert_eq!((code, err.as_str()), (0, ""), "{out}");
    assert!(
        out.contains("tcp://10.0.0.7:5557") && out.contains("prefill"),
        "{out}"
    );
    assert!(
        out.contains("3 pods, 2 selected, 1 engines") && !out.contains("vllm-1"),
        "{out}"
    );
    let Finished { code, out, .. } =
        kube.discover(&["--discovery-pod-selector", "app=vllm", "--explain"]);
    assert_eq!(code, 0);
    assert!(
        out.contains("no label or annotation openfuyao.com/model"),
        "{out}"
    );
    assert!(out.contains("app=vllm: the pod has app=proxy"), "{out}");
}

#[test]
fn json_output_contains_all_pods() {
    let kube = Kube::start("discover-json");
    let Finished { code, out, .. } =
        kube.discover(&["--discovery-pod-selector", "app=vllm", "--output", "json"]);
    let survey: Value = serde_json::from_str(&out).unwrap();
    assert_eq!((code, survey["pods"].as_array().unwrap().len()), (0, 3));
    let verdicts: Vec<&str> = survey["pods"]
        .as_array()
        .unwrap()
        .iter()
        .map(|pod| pod["verdict"].as_str().unwrap())
        .collect();
    assert_eq!(verdicts, ["not_selected", "engine", "refused"]);
}

#[test]
fn configuration_file_of_a_node_is_accepted() {
    let kube = Kube::start("discover-file");
    let file = kube.folder.file("kvindex.toml");
    let text = "cluster.listen = \"[::]:9591\"\ndiscovery.pod_selector = \"app=vllm\"\n";
    std::fs::write(&file, text).unwrap();
    let Finished { code, out, err } = kube.discover(&["--config", &file]);
    assert_eq!((code, err.as_str()), (0, ""), "{out}");
    std::fs::write(&file, format!("{text}discovery.pod_selektor = \"a\"\n")).unwrap();
    let Finished { code, err, .. } = kube.discover(&["--config", &file]);
    assert!(
        code == 2 && err.contains("did you mean pod_selector in [discovery]?"),
        "{err}"
    );
}

#[test]
fn empty_result_shows_existing_labels_and_services() {
    let kube = Kube::start("discover-nothing");
    let Finished { code, out, .. } = kube.discover(&["--discovery-pod-selector", "app=vlm"]);
    assert_eq!(code, 1, "{out}");
    assert!(
        out.contains("no pod matches app=vlm") && out.contains("found app=vllm (2)"),
        "{out}"
    );
    // Endpoint slices are created with a delay.
    let Finished { out, .. } = wait::until_blocking("the service has its pod", || {
        let finished = kube.discover(&["--discovery-service-selector", "svc=pd"]);
        wait::satisfies(finished, |finished| {
            finished.code == 1
                && finished
                    .out
                    .contains("Service ai-inference/pd selects 1 pods")
        })
    });
    assert!(out.contains("discovery.pod_selector"), "{out}");
}

#[test]
fn errors_name_the_cause_and_the_remedy() {
    let mut kube = Kube::start("discover-refused");
    let Finished { code, err, .. } = kube.discover(&[]);
    assert_eq!(code, 2);
    assert!(err.contains("--discovery-pod-selector"), "{err}");
    let selector = ["--discovery-pod-selector", "app=vllm"];
    let both = [&selector[..], &["--discovery-service-selector", "svc=pd"]].concat();
    for resource in [Resource::Pods, Resource::Services, Resource::EndpointSlices] {
        for verb in ["list", "watch"] {
            kube.fake.allow(Access {
                forbidden: vec![(verb, resource)],
                ..Access::default()
            });
            let Finished { code, err, .. } = kube.discover(&both);
            assert_eq!(code, 1, "{verb} {resource:?}");
            assert!(
                err.contains("403")
                    && err.contains(&format!("cannot {verb} resource"))
                    && err.contains("get, list and watch"),
                "{err}"
            );
        }
    }
    kube.fake.allow(Access::default());
    kube.fake.fail(|faults| faults.answer = Some(500));
    let Finished { code, err, .. } = kube.discover(&selector);
    assert!(code == 3 && err.contains("returned an error"), "{err}");
    kube.fake.stop();
    let Finished { code, err, .. } = kube.discover(&selector);
    assert!(
        code == 3 && err.contains("refused") && err.contains("start the API server"),
        "{err}"
    );
    let dropping = Dropping::new();
    let config = std::fs::read_to_string(&kube.kubeconfig).unwrap();
    let config = config.replace(
        &kube.fake.address().to_string(),
        &dropping.address.to_string(),
    );
    std::fs::write(&kube.kubeconfig, config).unwrap();
    let Finished { code, err, .. } = kube.discover(&selector);
    assert!(code == 3 && err.contains("NetworkPolicy"), "{err}");
    std::fs::remove_file(&kube.kubeconfig).unwrap();
    let Finished { code, err, .. } = kube.discover(&["--discovery-pod-selector", "app=vllm"]);
    assert_eq!(code, 2);
    assert!(err.contains(kube.kubeconfig.to_str().unwrap()), "{err}");
}

#[test]
fn proxy_variables_are_ignored() {
    let kube = Kube::start("discover-proxy-variables");
    for variable in ["HTTPS_PROXY", "https_proxy", "http_proxy"] {
        for proxy in ["http://127.0.0.1:1", r"http://domain\user:a b@127.0.0.1:1"] {
            let mut command = kvindex(&["discover", "--discovery-pod-selector", "app=vllm"]);
            command.env("KUBECONFIG", &kube.kubeconfig);
            let Finished { code, err, .. } = Finished::run(command.env(variable, proxy));
            assert_eq!(code, 0, "{variable}={proxy}: {err}");
        }
    }
}

#[test]
fn proxy_url_is_an_error_only_in_the_current_cluster() {
    let kube = Kube::start("discover-proxy-url");
    let discover_with_proxy_in = |cluster: usize| {
        let text = kube.fake.kubeconfig("ai-inference", None);
        let mut config: serde_json::Value = serde_json::from_str(&text).unwrap();
        let clusters = config["clusters"].as_array_mut().unwrap();
        clusters.push(clusters[0].clone());
        clusters[0]["name"] = "other".into();
        clusters[cluster]["cluster"]["proxy-url"] = "http://user:secret@127.0.0.1:1".into();
        std::fs::write(&kube.kubeconfig, config.to_string()).unwrap();
        kube.discover(&["--discovery-pod-selector", "app=vllm"])
    };
    assert_eq!(discover_with_proxy_in(0).code, 0);
    let Finished { code, err, .. } = discover_with_proxy_in(1);
    assert_eq!(code, 2, "{err}");
    assert!(err.contains("remove proxy-url"), "{err}");
    assert!(!err.contains("secret"), "{err}");
}
