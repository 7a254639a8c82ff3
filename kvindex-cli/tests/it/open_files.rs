//! Tests of a node whose limit of open files is low.

use std::net::TcpStream;

use kvindex_net::metric_value;
use kvindex_testkit::http::{Request, Response};
use kvindex_testkit::{ReservedPort, wait};
use kvindex_testkit_node::{
    ServerProcess, Signal, command_without_settings, raise_open_file_limit,
};
use serde_json::{Value, json};

use crate::node::{Folder, KVINDEX};

/// Leaves 210 descriptors for the streams of a node without peers: 26 streams without replay.
const LOW_LIMIT: usize = 512;

fn serve_with_limit(limit: usize, flags: &[&str]) -> ServerProcess {
    let serve = KVINDEX.command(&["serve", "--listen", "127.0.0.1:0", "--log-filter", "error"]);
    let mut limited = command_without_settings("sh");
    limited.args(["-c", &format!("ulimit -n {limit} && exec \"$@\""), "sh"]);
    limited
        .arg(serve.get_program())
        .args(serve.get_args())
        .args(flags);
    KVINDEX.start_server(&mut limited)
}

fn register(node: &ServerProcess, worker: &Value) -> Response {
    Request::post(format!("{}/v1/workers", node.url))
        .json(worker)
        .send_blocking()
}

/// Returns a worker whose id is its tenant. Nothing listens on the privileged ports of its ranks.
fn with_ranks(tenant: &str, ranks: u32) -> Value {
    json!({
        "worker_id": tenant,
        "tenant": tenant,
        "model": "m",
        "endpoint": "tcp://127.77.0.1:200",
        "data_parallel_size": ranks,
    })
}

fn open_files(node: &ServerProcess) -> usize {
    std::fs::read_dir(format!("/proc/{}/fd", node.process.id()))
        .unwrap()
        .count()
}

fn connect_idle(address: &str, count: usize) -> Vec<TcpStream> {
    (0..count)
        .map(|_| TcpStream::connect(address).unwrap())
        .collect()
}

#[test]
fn idle_connections_on_all_ports_leave_the_node_working() {
    raise_open_file_limit();
    let folder = Folder::new("idle-connections");
    let ports = [(); 2].map(|()| ReservedPort::new().unwrap());
    let [metrics, peer] = ports.each_ref().map(|port| port.address().to_string());
    let data_dir = folder.file("data");
    let node = serve_with_limit(
        LOW_LIMIT,
        &[
            "--metrics-listen",
            &metrics,
            "--cluster-listen",
            &peer,
            "--cluster-size",
            "1",
            "--data-dir",
            &data_dir,
        ],
    );
    let public = node.url.trim_start_matches("http://");
    let _idle =
        [public, metrics.as_str(), peer.as_str()].map(|address| connect_idle(address, LOW_LIMIT));

    wait::until_blocking("the node is ready", || {
        let probe = Request::get(format!("http://{metrics}/readyz")).send_blocking();
        wait::equal(probe.status, 200)
    });
    let response = register(&node, &with_ranks("a", 1));
    assert_eq!(response.status, 200, "{response:?}");
    let page = Request::get(format!("http://{metrics}/metrics"))
        .send_blocking()
        .text();
    assert!(!page.contains("kvindex_accept_failures_total{"), "{page}");
    assert!(open_files(&node) < LOW_LIMIT / 2);
}

#[test]
fn idle_connections_to_a_bound_endpoint_are_closed() {
    raise_open_file_limit();
    let node = serve_with_limit(LOW_LIMIT, &[]);
    let port = ReservedPort::new().unwrap();
    let address = port.address().to_string();
    let worker =
        json!({"worker_id": "a", "model": "m", "endpoint": format!("bind+tcp://{address}")});
    let response = register(&node, &worker);
    assert_eq!(response.status, 200, "{response:?}");
    wait::until_blocking("the endpoint is bound", || TcpStream::connect(&address));

    // With the greeting of ZeroMQ's first protocol, so that libzmq's time limit for handshakes does
    // not close them.
    let mut idle = connect_idle(&address, 64);
    for stream in &mut idle {
        let _ = std::io::Write::write_all(stream, &[1, 0]);
        stream.set_nonblocking(true).unwrap();
    }
    let is_open = |mut stream: &TcpStream| {
        let drained = std::io::copy(&mut stream, &mut std::io::sink());
        drained.is_err_and(|error| error.kind() == std::io::ErrorKind::WouldBlock)
    };
    wait::until_blocking("at most eight connections are open", || {
        let open = idle.iter().filter(|stream| is_open(stream)).count();
        wait::satisfies(open, |open| *open <= 8)
    });
}

#[test]
fn streams_above_the_limit_are_refused_and_leave_some_for_other_tenants() {
    let node = serve_with_limit(LOW_LIMIT, &[]);
    for ranks in [800, 26] {
        let refused = register(&node, &with_ranks("a", ranks));
        let text = refused.text();
        assert_eq!(refused.status, 429, "{text}");
        for part in ["streams", "the node's 210", "ulimit -n"] {
            assert!(text.contains(part), "{part}: {text}");
        }
    }
    assert_eq!(register(&node, &with_ranks("a", 23)).status, 200);
    assert_eq!(register(&node, &with_ranks("b", 2)).status, 200);
}

#[test]
fn node_that_restarts_with_a_lower_limit_follows_the_streams_that_fit() {
    let folder = Folder::new("lower-limit");
    let data_dir = folder.file("data");
    let flags = ["--data-dir", data_dir.as_str()];
    let node = serve_with_limit(2_048, &flags);
    assert_eq!(register(&node, &with_ranks("a", 100)).status, 200);
    assert_eq!(register(&node, &with_ranks("b", 5)).status, 200);
    assert!(node.end(Signal::TERM).success());

    let node = serve_with_limit(LOW_LIMIT, &flags);
    wait::until_blocking(
        "the node reports the streams that it does not follow",
        || {
            let unfollowed = metric_value(&node.metrics(), "kvindex_streams_unfollowed");
            wait::equal(unfollowed, Some(105.0 - 26.0))
        },
    );
    let listed = node.json(&["workers"]);
    let lacks_descriptors = |position: usize| {
        let streams = listed["workers"][position]["streams"].to_string();
        streams.matches("too few file descriptors").count()
    };
    assert_eq!([0, 1].map(lacks_descriptors), [79, 0], "{listed}");
    assert!(open_files(&node) < LOW_LIMIT / 2);
    let doctor = node.run(&["doctor", "--listen", "127.0.0.1:0"]);
    assert!(
        doctor.code != 0 && crate::node::unwrapped(&doctor.out).contains("ulimit -n"),
        "{doctor:#?}"
    );
}
