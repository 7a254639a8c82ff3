//! Measures whether a node's memory grows while pods come and go. Run it with
//! `cargo test --test it -- --ignored --nocapture discover_memory`.

use kubefake::{Fake, Key, Manifest, Resource};
use std::path::PathBuf;

use kvindex_testkit::wait;

use crate::node::{Folder, KVINDEX};

const NAMESPACE: &str = "ai-inference";
const ROUNDS: usize = 100;
/// Pods per round. The node opens a socket for each.
const PODS: u16 = 100;
/// Rounds before the measurement, which fill pools that are never freed: thread arenas, tables and
/// connections.
const WARM: usize = 10;

fn fleet() -> Manifest {
    let pod = |number: u16| {
        format!(
            "kind: Pod\nmetadata: {{name: vllm-{number}, labels: {{app: vllm, openfuyao.com/model: m}}}}\nspec:\n  \
             containers: [{{name: c, ports: [{{name: zmq-pub, containerPort: 300}}]}}]\nstatus: {{podIP: \
             127.2.0.{number}}}\n---\n"
        )
    };
    let text: String = (1..=PODS).map(pod).collect();
    Manifest::parse(&text, NAMESPACE).unwrap()
}

fn resident_kib(process: u32) -> f64 {
    let status = std::fs::read_to_string(format!("/proc/{process}/status")).unwrap();
    let line = status
        .lines()
        .find(|line| line.starts_with("VmRSS:"))
        .unwrap();
    line.split_whitespace().nth(1).unwrap().parse().unwrap()
}

#[test]
#[ignore = "a measurement"]
fn memory_does_not_grow_over_100_rounds_of_pods() {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .unwrap();
    let fake = runtime
        .block_on(Fake::start("127.0.0.1:0".parse().unwrap()))
        .unwrap();
    let _inside = runtime.enter();
    let folder = Folder::new("discover-memory");
    let kubeconfig = PathBuf::from(folder.file("kubeconfig"));
    fake.write_kubeconfig(&kubeconfig, NAMESPACE, None).unwrap();
    let node = KVINDEX.serve_with_env(
        &[
            "--discovery-source",
            "kubernetes",
            "--discovery-pod-selector",
            "app=vllm",
        ],
        &[("KUBECONFIG", kubeconfig.to_str().unwrap())],
    );
    let workers = || {
        node.json(&["workers"])["workers"]
            .as_array()
            .map_or(0, Vec::len)
    };
    let mut resident = Vec::new();
    for round in 1..=ROUNDS {
        fake.apply(&fleet(), &Manifest::default());
        wait::until_blocking("the pods are found", || {
            wait::equal(workers(), usize::from(PODS))
        });
        for number in 1..=PODS {
            let key = Key::new(Resource::Pods, NAMESPACE, &format!("vllm-{number}"));
            assert!(fake.delete(&key, 0));
        }
        wait::until_blocking("the pods are gone", || wait::equal(workers(), 0));
        fake.compact();
        resident.push(resident_kib(node.process.id()));
        if round % 10 == 0 {
            println!(
                "round {round}: {:.1} MiB resident",
                resident[round - 1] / 1024.0
            );
        }
    }
    let first = resident[WARM - 1];
    let last = resident[ROUNDS - 1];
    let growth = (last / first - 1.0) * 100.0;
    println!("0 to {PODS} to 0 pods, {ROUNDS} rounds: {growth:+.1} % since round {WARM}");
    assert!(
        growth < 5.0,
        "{first} KiB after round {WARM}, {last} KiB after round {ROUNDS}"
    );
}
