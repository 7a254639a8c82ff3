//! Errors with cause and remedy: data of another cluster, program or node; nodes with conflicting
//! settings; invalid messages and configurations.

use bytes::Bytes;
use kvindex_core::internal::replication::log_store::BackendKind;
use kvindex_core::internal::replication::{Envelope, ShardSender};
use kvindex_core::replication::{ClusterId, NodeId, ShardId, Transport};
use kvindex_server::cluster::GrpcTransport;
use kvindex_server::config::Config;
use kvindex_testkit::wait;
use kvindex_testkit_node::{SHARDS, TestCluster};
use std::collections::BTreeMap;
use std::path::Path;
use xxhash_rust::xxh3::xxh3_64;

/// Asserts that a text contains all parts.
fn assert_has(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "{part:?} is not in: {text}");
    }
}

/// Starts a cluster of one node in a rig with `slots` slots.
async fn single_node(slots: usize) -> TestCluster {
    let mut rig = TestCluster::with_slots(slots);
    rig.start_as(0, |config| config.cluster.size = 1)
        .await
        .unwrap();
    rig.wait_ready().await;
    rig
}

/// Returns the error with which a node fails to start.
async fn start_error(rig: &mut TestCluster, slot: usize) -> String {
    rig.start_as(slot, |config| config.cluster.size = 1)
        .await
        .unwrap_err()
        .to_string()
}

fn copy(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let path = entry.path();
        let to = to.join(entry.file_name());
        if path.is_dir() {
            copy(&path, &to);
        } else {
            std::fs::copy(path, to).unwrap();
        }
    }
}

/// Returns a request for shard 0 of node 1, from a node of the cluster with this hexadecimal id.
fn message_for_node_1(cluster: &str, from: NodeId) -> Vec<u8> {
    let sender = ShardSender {
        cluster: ClusterId(u128::from_str_radix(cluster, 16).unwrap()),
        from,
        shard: ShardId(0),
    };
    let to = NodeId(1);
    Envelope::Shard { sender, to }.encode_request(&()).to_vec()
}

#[tokio::test(flavor = "multi_thread")]
async fn data_of_another_cluster_is_rejected() {
    let mut theirs = single_node(1).await;
    let mut rig = single_node(2).await;
    let ours = rig.status(0).await.cluster_id;
    let other = theirs.status(0).await.cluster_id;
    theirs.stop(0).await;
    copy(theirs.data_dir(0), rig.data_dir(1));
    let error = start_error(&mut rig, 1).await;
    assert_has(
        &error,
        &[
            &ours,
            &other,
            &rig.peer_address(0),
            "cluster.peers",
            "empty the data directory",
        ],
    );
    // Peer messages of the other cluster are rejected too.
    let message = message_for_node_1(&other, NodeId(7));
    let answer = send(&rig.peer_address(0), message).await;
    assert_has(&answer, &[&ours, &other, "list of peers"]);
    // With an empty data directory the node joins.
    rig.wipe(1);
    rig.start_as(1, |config| config.cluster.size = 1)
        .await
        .unwrap();
    rig.wait_ready().await;
    assert_eq!(rig.status(1).await.cluster_id, ours);
}

#[tokio::test(flavor = "multi_thread")]
async fn peers_of_two_clusters_are_reported() {
    let one = single_node(1).await;
    let two = single_node(1).await;
    let mut rig = TestCluster::with_slots(1);
    let peers = vec![one.peer_address(0), two.peer_address(0)];
    rig.start_as(0, |config| config.cluster.peers = peers.clone())
        .await
        .unwrap();
    rig.wait("two clusters", |rig| {
        rig.not_joined_reason(0)
            .contains("remove one of them from cluster.peers")
    })
    .await;
    assert_has(&rig.not_joined_reason(0), &[&peers[0], &peers[1]]);
}

#[tokio::test(flavor = "multi_thread")]
async fn different_shard_count_is_rejected() {
    let mut rig = single_node(2).await;
    let other = |config: &mut Config| {
        config.cluster.size = 1;
        config.cluster.shards = Some(SHARDS + 1);
    };
    let wanted = ["has 3 shards", "cluster.shards is 4", "set it to 3"];
    rig.start_as(1, other).await.unwrap();
    rig.wait("the difference is reported", |rig| {
        rig.not_joined_reason(1).contains("shards")
    })
    .await;
    assert_has(&rig.not_joined_reason(1), &wanted);
    let (code, text) = rig.node(1).http("GET", "/readyz", "").await;
    assert_eq!(code, 503);
    assert_has(&text, &wanted);
    rig.wait("the first node is listed", |rig| !rig.known(0).is_empty())
        .await;
    assert_eq!(rig.known(0).len(), 1, "the second node must not get an id");
    // Left alone, the second node would found a cluster of its own.
    rig.stop(1).await;
    // The setting cannot be changed after the bootstrap either.
    rig.stop(0).await;
    let error = rig.start_as(0, other).await.unwrap_err().to_string();
    assert_has(&error, &wanted);
    assert_has(&error, &["node.json"]);
    rig.start_as(0, |config| {
        config.cluster.size = 1;
        config.cluster.shards = None;
    })
    .await
    .unwrap();
    rig.wait("the node has all shards", |rig| {
        rig.shards(0).len() == usize::from(SHARDS)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn bootstrap_waits_until_cluster_settings_agree() {
    let mut rig = TestCluster::with_slots(2);
    rig.start_as(0, |config| {
        config.cluster.size = 2;
        config.cluster.shards = Some(3);
    })
    .await
    .unwrap();
    rig.start_as(1, |config| {
        config.cluster.size = 3;
        config.cluster.shards = Some(5);
    })
    .await
    .unwrap();
    for (slot, other) in [(0, 1), (1, 0)] {
        rig.wait("the difference is reported", |rig| {
            rig.not_joined_reason(slot).contains("on all nodes")
        })
        .await;
        let parts = [
            &rig.peer_address(other),
            "with 3",
            "with 5",
            "same cluster.size and cluster.shards",
        ];
        assert_has(&rig.not_joined_reason(slot), &parts);
    }
    rig.stop(1).await;
    rig.start_as(1, |config| {
        config.cluster.size = 2;
        config.cluster.shards = Some(3);
    })
    .await
    .unwrap();
    rig.wait_ready().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_node_identity_prevents_startup() {
    let mut rig = single_node(1).await;
    rig.stop(0).await;
    let file = rig.data_dir(0).join("node.json");
    let good = std::fs::read_to_string(&file).unwrap();
    let path = file.display().to_string();
    let foreign = ["is not a node's identity", "data_dir", &path];
    let cases = [
        (good[..good.len() / 2].to_owned(), &foreign),
        (String::new(), &foreign),
        ("{\"name\": \"unknown\"}".to_owned(), &foreign),
        (good.replace("\"node\": 1", "\"node\": 0"), &foreign),
        (
            good.replace("\"cluster\": \"", "\"cluster\": \"x"),
            &foreign,
        ),
        (good.replace("\"version\": 1", "\"version\": 2"), &foreign),
        (
            format!(
                "{{\"version\": 2, \"checksum\": \"{:016x}\"}}",
                xxh3_64(b"{\"version\":2}")
            ),
            &["version 2", "upgrade this node", &path],
        ),
    ];
    for (text, parts) in cases {
        assert_ne!(text, good);
        std::fs::write(&file, &text).unwrap();
        assert_has(&start_error(&mut rig, 0).await, parts);
        assert_eq!(
            std::fs::read_to_string(&file).unwrap(),
            text,
            "the file must not be overwritten"
        );
    }
    // A log without an identity record.
    std::fs::remove_file(&file).unwrap();
    assert_has(
        &start_error(&mut rig, 0).await,
        &["holds a log, but no node.json", "empty the directory"],
    );
    std::fs::write(&file, good).unwrap();
    rig.start_as(0, |config| config.cluster.size = 1)
        .await
        .unwrap();
    rig.wait_ready().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn log_of_another_store_or_format_prevents_startup() {
    let mut rig = single_node(1).await;
    rig.stop(0).await;
    let with_sled = rig
        .start_as(0, |config| {
            config.cluster.size = 1;
            config.cluster.log_store = BackendKind::Sled;
        })
        .await;
    assert_has(
        &with_sled.unwrap_err().to_string(),
        &[
            "written by segments",
            "sled cannot read it",
            "set the log store to segments",
        ],
    );
    let marker = rig.data_dir(0).join("log/log-store");
    let good = std::fs::read_to_string(&marker).unwrap();
    let newer = "kvindex log store\nformat 2\n";
    for (text, parts) in [
        (
            format!("{newer}checksum {:016x}\n", xxh3_64(newer.as_bytes())),
            ["has format 2", "log"],
        ),
        (good[..good.len() / 2].to_owned(), ["log-store", "log"]),
    ] {
        std::fs::write(&marker, text).unwrap();
        assert_has(&start_error(&mut rig, 0).await, &parts);
    }
    std::fs::write(&marker, good).unwrap();
    rig.start_as(0, |config| config.cluster.size = 1)
        .await
        .unwrap();
    rig.wait_ready().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn second_node_with_the_same_id_is_rejected() {
    let mut rig = single_node(2).await;
    rig.stop(0).await;
    copy(rig.data_dir(0), rig.data_dir(1));
    rig.start_as(0, |config| config.cluster.size = 1)
        .await
        .unwrap();
    rig.wait_ready().await;
    let error = start_error(&mut rig, 1).await;
    assert_has(
        &error,
        &[
            "already runs at",
            &rig.peer_address(0),
            "empty data directory",
        ],
    );
    // The running node rejects peer messages with its own id.
    let message = message_for_node_1(&rig.status(0).await.cluster_id, NodeId(1));
    assert_has(
        &send(&rig.peer_address(0), message).await,
        &["also node 1", "copy"],
    );
    // Only one process can use a data directory.
    let data = rig.data_dir(0).to_owned();
    let peers = vec![rig.peer_address(1)];
    let error = rig
        .start_as(1, |config| {
            config.cluster.data_dir = Some(data);
            config.cluster.peers = peers;
        })
        .await;
    assert_has(&error.unwrap_err().to_string(), &["another process"]);
}

/// Sends a message to a node and returns the text in its reply.
async fn send(address: &str, message: Vec<u8>) -> String {
    let transport = GrpcTransport::default();
    let answer = transport
        .call(address, Bytes::from(message), wait::TIMEOUT)
        .await;
    String::from_utf8_lossy(&answer.unwrap()).into_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn newer_or_invalid_peer_messages_get_errors() {
    let rig = single_node(1).await;
    let address = rig.peer_address(0);
    assert_has(
        &send(&address, vec![2, 0, 1, 2, 3]).await,
        &["version 2", "upgrade this node"],
    );
    assert_has(
        &send(&address, [&[2][..], &[7; 40]].concat()).await,
        &["version 2", "upgrade this node"],
    );
    assert_has(
        &send(&address, vec![0]).await,
        &["not a message of a kvindex node"],
    );
    assert_has(&send(&address, vec![1, 0, 0xc1]).await, &["cannot be read"]);
    assert_has(
        &send(&address, Vec::new()).await,
        &["not a message of a kvindex node"],
    );
    assert_eq!(rig.known(0).len(), 1, "the node must keep running");
}

#[tokio::test(flavor = "multi_thread")]
async fn peer_address_in_use_prevents_startup() {
    let mut rig = single_node(2).await;
    let taken = rig.peer_address(0).parse().unwrap();
    let error = rig
        .start_as(1, |config| config.cluster.listen = Some(taken))
        .await
        .unwrap_err()
        .to_string();
    assert_has(
        &error,
        &[
            &rig.peer_address(0),
            "cluster.listen",
            "is another kvindex running?",
        ],
    );
}

#[test]
fn invalid_configuration_errors_name_the_setting() {
    /// Changes a valid configuration of a cluster node. An empty value is none.
    fn with(changes: &[(&str, &str)]) -> Result<Config, String> {
        let mut values = BTreeMap::from([
            ("cluster.listen", "127.0.0.1:9591"),
            ("server.data_dir", "data"),
        ]);
        values.extend(changes.iter().copied());
        let text: String = values
            .iter()
            .map(|(key, value)| format!("{key} = {value:?}\n"))
            .collect();
        Config::from_toml(&text).map_err(|error| error.to_string())
    }
    type Case<'a> = (&'a [(&'a str, &'a str)], &'a [&'a str]);
    let cases: [Case<'_>; 21] = [
        (
            &[("cluster.peers", "a:1,b")],
            &["cluster.peers = a:1,b", "b must be host:port"],
        ),
        (
            &[("cluster.peers", "dns:peers")],
            &["cluster.peers = dns:peers", "dns:host:port"],
        ),
        (
            &[("cluster.peers", "a:0")],
            &["cluster.peers = a:0", "host:port", "port 0"],
        ),
        (
            &[("cluster.listen", "9591")],
            &["cluster.listen = 9591", "address:port"],
        ),
        (
            &[("cluster.advertise", "0.0.0.0:9591")],
            &["cluster.advertise", "other machines can reach"],
        ),
        (
            &[("server.advertise", "[fe80::1]")],
            &["server.advertise = [fe80::1]", "link-local"],
        ),
        (
            &[
                ("cluster.listen", "[::]:9591"),
                ("cluster.advertise", "127.0.0.1:9591"),
            ],
            &["cluster.advertise = 127.0.0.1:9591", "loopback"],
        ),
        (
            &[("server.advertise", "node 1")],
            &["server.advertise = node 1", "host name"],
        ),
        (
            &[("tls.cert", "c.pem")],
            &["tls.cert = c.pem", "needs tls.key"],
        ),
        (
            &[("tls.key", "k.pem")],
            &["tls.key = k.pem", "needs tls.cert"],
        ),
        (
            &[("tls.client_ca", "ca.pem")],
            &["tls.client_ca = ca.pem", "tls.cert and tls.key"],
        ),
        (
            &[("tls.client_auth", "optional")],
            &["tls.client_auth = optional", "needs tls.client_ca"],
        ),
        (
            &[("tls.peer_cert", "c.pem")],
            &["tls.peer_cert = c.pem", "all of", "tls.peer_ca"],
        ),
        (
            &[("tls.peer_name", "peers")],
            &["tls.peer_name = peers", "all of", "tls.peer_key"],
        ),
        (
            &[("server.metrics_listen", "metrics")],
            &["server.metrics_listen = metrics", "address:port"],
        ),
        (
            &[("limits.max_connections", "0")],
            &["limits.max_connections = 0", "from 1 to"],
        ),
        (
            &[("server.ip_family", "ipv5")],
            &["server.ip_family = ipv5", "any, ipv4, ipv6"],
        ),
        (
            &[("cluster.listen", ""), ("cluster.peers", "a:1")],
            &["cluster.peers = a:1", "needs cluster.listen"],
        ),
        (
            &[("cluster.size", "10")],
            &["cluster.size = 10", "from 1 to 9"],
        ),
        (
            &[("cluster.shards", "257")],
            &["cluster.shards = 257", "from 1 to 256"],
        ),
        (
            &[("cluster.log_store", "rocksdb")],
            &["cluster.log_store = rocksdb", "segments"],
        ),
    ];
    for (changes, parts) in cases {
        assert_has(&with(changes).unwrap_err(), parts);
    }
    assert!(with(&[]).unwrap().cluster.listen.is_some());
    // A host name without a port is valid; the local address is detected if none is configured.
    let bare = with(&[("server.advertise", "node-1")]).unwrap();
    assert_eq!(bare.cluster.client_address.unwrap(), "node-1");
    assert!(with(&[("cluster.listen", "[::]")]).is_ok());
    let peers = with(&[("cluster.peers", "[FD00:0::7]:1, dns:peers:2")]).unwrap();
    assert_eq!(peers.cluster.peers, ["[fd00::7]:1", "dns:peers:2"]);
    assert_eq!(
        with(&[("server.data_dir", "")]).unwrap().cluster.data_dir,
        None
    );
}
