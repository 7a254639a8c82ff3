//! Tests that `kvindex doctor` reports each fault, and none on a correct setup.

use std::io::{Read, Write};
use std::net::TcpListener;
use std::process::Command;

use serde_json::Value;

use kubefake::{Access, Resource};
use kvindex_core::limits::MAX_BLOCK_SIZE;
use kvindex_testkit::engine::{Event, EventSocket, ScriptedEngine};
use kvindex_testkit::{ReservedPort, wait};
use kvindex_testkit_node::{Finished, Signal, command_without_settings};

use crate::discover::Kube;
use crate::node::{Folder, KVINDEX, kvindex};
use kvindex_testkit::certificates::{Authority, Files};

/// The result of `kvindex doctor --output json`.
struct Examination {
    code: i32,
    found: Vec<Value>,
}

impl Examination {
    fn run(command: &mut Command) -> Self {
        let finished = Finished::run(command);
        let found = serde_json::from_str(&finished.out)
            .unwrap_or_else(|error| panic!("{error}: {finished:#?}"));
        Self {
            code: finished.code,
            found,
        }
    }
}

/// Runs the doctor. `prepare` may change the command, such as to set a limit.
fn examined(arguments: &[&str], prepare: impl FnOnce(Command) -> Command) -> Examination {
    let command = kvindex(
        &[
            &["doctor", "--output", "json", "--listen", "127.0.0.1:0"],
            arguments,
        ]
        .concat(),
    );
    Examination::run(&mut prepare(command))
}

/// Returns description and next step of the only failed check, which must be `check`.
#[track_caller]
fn wrong(examination: Examination, check: &str) -> String {
    let Examination { code, found } = examination;
    let wrong: Vec<&Value> = found
        .iter()
        .filter(|finding| finding["verdict"] == "failed")
        .collect();
    assert!(
        code == 1 && wrong.len() == 1 && wrong[0]["check"] == check,
        "{code} {check}: {wrong:#?}"
    );
    assert!(!wrong[0]["next"].as_str().unwrap().is_empty(), "{wrong:?}");
    format!(
        "{} / {}",
        wrong[0]["what"].as_str().unwrap(),
        wrong[0]["next"].as_str().unwrap()
    )
}

#[track_caller]
fn assert_contains(text: &str, parts: &[&str]) {
    assert!(
        parts.iter().all(|part| text.contains(part)),
        "{parts:?} not in {text}"
    );
}

fn as_is(command: Command) -> Command {
    command
}

/// When a program sends its answer.
#[derive(Clone, Copy, PartialEq)]
enum Speaks {
    AtOnce,
    AfterRequest,
}

/// Starts a program that answers each connection with these bytes.
fn answering(bytes: &'static [u8], speaks: Speaks) -> std::net::SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let mut request = [0; 512];
            if speaks == Speaks::AfterRequest && stream.read(&mut request).is_err() {
                continue;
            }
            let _ = stream.write_all(bytes);
        }
    });
    address
}

/// A port that does not respond to connection attempts because its queue is full, as behind a
/// firewall.
pub(crate) struct Dropping {
    pub(crate) address: std::net::SocketAddr,
    _open: (
        tokio::runtime::Runtime,
        tokio::net::TcpListener,
        std::net::TcpStream,
    ),
}

impl Dropping {
    pub(crate) fn new() -> Self {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        let listener = {
            let _runtime = runtime.enter();
            let socket = tokio::net::TcpSocket::new_v4().unwrap();
            socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
            socket.listen(0).unwrap()
        };
        let address = listener.local_addr().unwrap();
        let first = std::net::TcpStream::connect(address).unwrap();
        Self {
            address,
            _open: (runtime, listener, first),
        }
    }
}

fn worker(endpoint: &str) -> String {
    format!("[[workers]]\nworker_id = \"w\"\nmodel = \"m\"\nendpoint = \"tcp://{endpoint}\"\n")
}

/// Writes a configuration file with these lines.
fn file(folder: &Folder, lines: &str) -> String {
    let path = folder.file("kvindex.toml");
    std::fs::write(&path, lines).unwrap();
    path
}

#[test]
fn correct_setup_has_no_failed_checks() {
    let node = KVINDEX.serve(&[]);
    node.ok(&["register", "--model", "m", "a"]);
    let folder = Folder::new("doctor-well");
    let path = file(
        &folder,
        &format!(
            "server.data_dir = {:?}\nlimits.max_index = \"100MB\"\n",
            folder.file("s")
        ),
    );
    let Examination { code, found } = examined(&["--config", &path, "--server", &node.url], as_is);
    assert!(
        found.iter().all(|finding| finding["verdict"] != "failed"),
        "{found:#?}"
    );
    assert_eq!(code, 0);
    // These checks may warn about this machine. `preflight/machine.rs` tests their thresholds.
    for check in ["open files", "disk"] {
        let has_run =
            |finding: &Value| finding["check"] == check && finding["verdict"] != "skipped";
        assert!(found.iter().any(has_run), "{check}: {found:#?}");
    }
    for check in ["configuration", "memory", "server.listen", "node", "clock"] {
        let well = |finding: &&Value| finding["check"] == check && finding["verdict"] == "ok";
        assert!(
            found.iter().any(|finding| well(&finding)),
            "{check}: {found:#?}"
        );
    }
    let Finished { code, out, .. } =
        node.run(&["doctor", "--listen", "127.0.0.1:0", "--max-index", "0"]);
    assert!(
        code == 0 && out.contains("0 failed") && out.contains("memory"),
        "{out}"
    );
}

#[test]
fn doctor_fails_while_no_engine_can_serve() {
    let node = KVINDEX.serve(&[]);
    let examine = || examined(&["--server", &node.url], as_is);
    // A fleet may be scaled to zero.
    let Finished { code, out, .. } = node.run(&["doctor", "--listen", "127.0.0.1:0"]);
    assert_eq!(code, 0, "{out}");
    assert_contains(
        &crate::node::unwrapped(&out),
        &["none is registered", "kvindex register"],
    );

    // Without events.
    let mut engine = ScriptedEngine::start();
    let address = engine.address().to_string();
    node.ok(&["register", "a", "--model", "llama", "--address", &address]);
    wait::until_blocking("the doctor passes", || wait::equal(examine().code, 0));

    engine.stop_http();
    let examination = wait::until_blocking("the doctor fails", || {
        Some(examine()).filter(|examination| examination.code != 0)
    });
    assert_contains(&wrong(examination, "serving"), &["1 unreachable"]);
    let Finished { out, .. } = node.run(&["doctor", "--listen", "127.0.0.1:0"]);
    assert!(out.starts_with("FAILED   serving: no engine"), "{out}");
    assert!(out.lines().all(|line| line.len() <= 100), "{out}");
}

#[test]
fn doctor_fails_and_names_the_layout_if_the_index_cannot_use_the_events() {
    let too_large = Event::stored(&[1], &vec![7; MAX_BLOCK_SIZE as usize + 1]);
    let hashes: Vec<u64> = (1..=100).collect();
    let unplaced = Event::stored(&hashes, &[7; 1600]).after(999);
    for (event, what) in [(too_large, "refused"), (unplaced, "no known position")] {
        let node = KVINDEX.serve(&[]);
        let events = EventSocket::start();
        node.ok(&[
            "register",
            "a",
            "--model",
            "m",
            "--endpoint",
            &events.endpoint(),
        ]);
        events.wait_for_subscriber_blocking();
        events.publish(&[event]);
        let examination = wait::until_blocking("the doctor fails", || {
            let examination = examined(&["--server", &node.url], as_is);
            Some(examination).filter(|examination| examination.code != 0)
        });
        let finding = wrong(examination, "engines");
        assert_contains(&finding, &[what, "KV-cache layout", "kvindex record"]);
        assert!(!finding.contains("memory"), "{finding}");
        assert_contains(&node.ok(&["workers"]), &["partial"]);
    }
}

#[test]
fn configuration_and_machine_faults_are_reported() {
    let folder = Folder::new("doctor-machine");
    let path = file(&folder, "max_wrokers = 3\n");
    assert_contains(
        &wrong(
            examined(&["--config", &path, "--offline"], as_is),
            "configuration",
        ),
        &["max_wrokers", "did you mean max_workers in [limits]?"],
    );

    let path = file(&folder, "");
    let below = format!("{path}/data");
    let flags = [
        "--offline",
        "--cluster-listen",
        "127.0.0.1:0",
        "--data-dir",
        &below,
    ];
    assert_contains(
        &wrong(examined(&flags, as_is), "disk"),
        &["data_dir", &below, "cannot be written"],
    );

    // The program raises the soft limit to the hard one.
    let few = |command: Command| {
        let mut limited = command_without_settings("sh");
        limited
            .args(["-c", "ulimit -n 64 && ulimit -Sn 32 && exec \"$@\"", "sh"])
            .arg(command.get_program());
        limited.args(command.get_args());
        limited
    };
    assert_contains(
        &wrong(examined(&["--offline"], few), "open files"),
        &["the limit is 64", "ulimit -n"],
    );

    let much = ["--offline", "--max-index", "9TB"];
    assert_contains(
        &wrong(examined(&much, as_is), "memory"),
        &["9000000000000", "more than 80 %", "limits.max_index"],
    );
}

#[test]
fn used_port_is_a_fault_unless_the_node_runs() {
    let other = answering(
        b"HTTP/1.1 404 Not Found\r\ncontent-length: 0\r\n\r\n",
        Speaks::AfterRequest,
    )
    .to_string();
    let folder = Folder::new("doctor-ports");
    let data = folder.file("data");
    let peer_port = ReservedPort::new().unwrap();
    let peer = peer_port.address().to_string();
    let node = KVINDEX.serve(&[
        "--cluster-listen",
        &peer,
        "--cluster-size",
        "1",
        "--data-dir",
        &data,
    ]);
    let with = |listen: &str, peer: &str| -> Examination {
        let flags = ["--listen", listen, "--cluster-listen", peer];
        Examination::run(kvindex(&["doctor", "--output", "json", "--offline"]).args(flags))
    };

    let Examination { code, found } = with(node.url.trim_start_matches("http://"), &peer);
    assert_eq!(code, 0, "{found:#?}");
    for check in ["server.listen", "cluster.listen"] {
        let finding = found
            .iter()
            .find(|finding| finding["check"] == check)
            .unwrap();
        assert_eq!(finding["verdict"], "ok", "{finding}");
    }

    let infernex = KVINDEX.serve(&["--compat-dialects", "infernex"]);
    let Examination { code, found } =
        with(infernex.url.trim_start_matches("http://"), "127.0.0.1:0");
    assert_eq!(code, 0, "{found:#?}");

    let texts = [other.as_str(), "another program", "another port"];
    assert_contains(&wrong(with(&other, "127.0.0.1:0"), "server.listen"), &texts);
    assert_contains(
        &wrong(with("127.0.0.1:0", &other), "cluster.listen"),
        &texts,
    );
}

#[test]
fn network_faults_are_reported() {
    let cluster = ["--offline", "--cluster-listen", "127.0.0.1:0"];
    let with = |more: &[&str]| examined(&[&cluster[..], more].concat(), as_is);
    let peers = with(&["--cluster-peers", "dns:no-such-name.invalid:9591"]);
    assert_contains(
        &wrong(peers, "peers"),
        &["no-such-name.invalid", "DNS lookup failed"],
    );
    let advertised = with(&["--cluster-advertise", "no-such-name.invalid:9591"]);
    assert_contains(
        &wrong(advertised, "cluster.advertise"),
        &["no-such-name.invalid", "resolve"],
    );
}

#[test]
fn engine_faults_are_reported() {
    let folder = Folder::new("doctor-engines");
    let http = answering(
        b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n",
        Speaks::AtOnce,
    );
    let path = file(&folder, &worker(&http.to_string()));
    let found = examined(&["--config", &path, "--offline"], as_is);
    assert_contains(
        &wrong(found, "engines"),
        &[
            "worker w, rank 0",
            "does not speak ZeroMQ",
            "kv-events port",
        ],
    );

    // An HTTP server sends nothing before it gets a request.
    let waiting = answering(b"", Speaks::AfterRequest);
    let closed = ReservedPort::new().unwrap();
    let dropping = Dropping::new();
    for (address, reason, next) in [
        (waiting, "does not speak ZeroMQ", "kv-events port"),
        (closed.address(), "refused", "--kv-events-config"),
        (dropping.address, "no connection within", "firewall"),
    ] {
        let path = file(&folder, &worker(&address.to_string()));
        let found = examined(&["--config", &path, "--offline"], as_is);
        assert_contains(
            &wrong(found, "engines"),
            &["worker w, rank 0", reason, next],
        );
    }
}

#[test]
fn zeromq_socket_passes_the_engine_check() {
    let publisher = EventSocket::start();
    let folder = Folder::new("doctor-zmq");
    let path = file(&folder, &worker(&publisher.address().to_string()));
    let Examination { code, found } = examined(&["--config", &path, "--offline"], as_is);
    let well = |finding: &Value| finding["what"].as_str().unwrap().ends_with("speaks ZeroMQ");
    assert!(code == 0 && found.iter().any(well), "{found:#?}");
}

#[test]
fn wrong_clock_is_reported() {
    // A proxy in front of a node that changes the date.
    let node = KVINDEX.serve(&[]);
    node.ok(&["register", "--model", "m", "a"]);
    let behind = node.url.trim_start_matches("http://").to_owned();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let server = format!("http://{}", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        for mut caller in listener.incoming().flatten() {
            let mut head = [0; 3];
            if caller.peek(&mut head).is_ok_and(|_| &head == b"GET") {
                let _ = caller.read(&mut [0; 1024]);
                let date = "date: Sat, 01 Jan 2000 00:00:00 GMT";
                let _ = write!(
                    caller,
                    "HTTP/1.1 200 OK\r\n{date}\r\ncontent-length: 3\r\n\r\nok\n"
                );
                continue;
            }
            let node = std::net::TcpStream::connect(&behind).unwrap();
            let mut up = node.try_clone().unwrap();
            let mut down = node;
            let mut from = caller.try_clone().unwrap();
            let mut to = caller;
            std::thread::spawn(move || std::io::copy(&mut from, &mut up));
            std::thread::spawn(move || std::io::copy(&mut down, &mut to));
        }
    });
    assert_contains(
        &wrong(examined(&["--server", &server], as_is), "clock"),
        &["clock", "NTP"],
    );
}

#[test]
fn certificate_and_access_file_faults_are_reported() {
    let ca = Authority::new("ca");
    let files = Files::with_certificate(&ca.sign_until(&["127.0.0.1"], 2020), &ca);
    let cert = files.text("cert.pem");
    let key = files.text("key.pem");
    let found = examined(
        &["--offline", "--tls-cert", &cert, "--tls-key", &key],
        as_is,
    );
    assert_contains(
        &wrong(found, "certificates"),
        &["tls.cert", "expired on", "2020"],
    );
    let Examination { code, found } = {
        files.put(&ca.sign(&["127.0.0.1"]));
        examined(
            &["--offline", "--tls-cert", &cert, "--tls-key", &key],
            as_is,
        )
    };
    let well =
        |finding: &Value| finding["check"] == "certificates" && finding["verdict"] != "failed";
    assert!(code == 0 && found.iter().any(well), "{found:#?}");

    let folder = Folder::new("doctor-access");
    let path = folder.file("access.toml");
    std::fs::write(&path, "[[tokens]]\nname = \"a\"\nrights = [\"rule\"]\n").unwrap();
    let found = examined(&["--offline", "--access-file", &path], as_is);
    assert_contains(
        &wrong(found, "access"),
        &["access.file", "tokens[0]", "correct it"],
    );
}

#[test]
fn discovery_faults_are_reported() {
    let kube = Kube::start("doctor-discovery");
    let ask = |selector: &str| {
        let kubeconfig = kube.kubeconfig.to_str().unwrap();
        let flags = ["--offline", "--discovery-source", "kubernetes"];
        examined(
            &[&flags[..], &["--discovery-pod-selector", selector]].concat(),
            |mut command| {
                command.env("KUBECONFIG", kubeconfig);
                command
            },
        )
    };
    let Examination { code, found } = ask("app=vllm");
    assert_eq!(code, 0, "{found:#?}");
    // One of the two pods has no label for its model.
    let some = |finding: &Value| finding["check"] == "discovery" && finding["verdict"] == "warning";
    assert!(found.iter().any(some), "{found:#?}");
    assert_contains(
        &wrong(ask("app=vlm"), "discovery"),
        &["0 selected", "app=vlm", "vllm", "discover --explain"],
    );
    for verb in ["list", "watch"] {
        kube.fake.allow(Access {
            forbidden: vec![(verb, Resource::Pods)],
            ..Access::default()
        });
        assert_contains(
            &wrong(ask("app=vllm"), "kubernetes"),
            &[
                "403",
                &format!("cannot {verb} resource"),
                "get, list and watch",
            ],
        );
    }
}

#[test]
fn cluster_that_has_not_formed_fails() {
    let folder = Folder::new("doctor-cluster");
    let (admin, admin_entry) = crate::token::made(&[
        "--name",
        "admin",
        "--rights",
        "read,admin",
        "--tenants",
        "*",
    ]);
    let (reader, reader_entry) =
        crate::token::made(&["--name", "reader", "--rights", "read", "--tenants", "*"]);
    let access = folder.file("access.toml");
    std::fs::write(&access, format!("{admin_entry}\n{reader_entry}")).unwrap();
    let missing_port = ReservedPort::new().unwrap();
    let missing = missing_port.address().to_string();
    let data = folder.file("data");
    let flags = [
        "--cluster-listen",
        "127.0.0.1:0",
        "--cluster-peers",
        &missing,
        "--cluster-size",
        "3",
    ];
    let node =
        KVINDEX.serve(&[&flags[..], &["--data-dir", &data, "--access-file", &access]].concat());
    // The node names the cause after its first search for peers.
    wait::until_blocking("the node has searched for peers", || {
        let status = Finished::run(
            node.command(&["cluster", "status"])
                .env("KVINDEX_TOKEN", &admin),
        );
        wait::satisfies(status, |status| status.out.contains("of 3 nodes"))
    });
    for token in [&admin, &reader] {
        let found = examined(&["--server", &node.url], |mut command| {
            command.env("KVINDEX_TOKEN", token);
            command
        });
        assert_contains(
            &wrong(found, "cluster"),
            &["1 of 3 nodes", &missing, "start all `cluster.size` nodes"],
        );
    }
}

#[test]
fn data_directory_that_has_gone_fails() {
    let folder = Folder::new("doctor-gone");
    let data = folder.file("data");
    let node = KVINDEX.serve(&["--data-dir", &data]);
    node.ok(&["register", "--model", "m", "a"]);
    // In one step, because the node may still create files while they are deleted.
    std::fs::rename(&data, folder.file("elsewhere")).unwrap();
    let examination = wait::until_blocking("the doctor fails", || {
        let examination = examined(&["--server", &node.url], |command| command);
        (examination.code != 0).then_some(examination)
    });
    assert_contains(
        &wrong(examination, "cluster"),
        &["the data directory has gone", &data, "restart the node"],
    );
    assert!(node.end(Signal::TERM).success());
}
