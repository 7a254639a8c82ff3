//! Mutual TLS between nodes, and rejection of nodes without a valid certificate.

use bytes::Bytes;
use kvindex_core::replication::Transport;
use kvindex_net::{TlsFile, TlsFiles};
use kvindex_server::cluster::GrpcTransport;
use kvindex_server::config::{PeerTlsConfig, TlsConfig};
use kvindex_testkit::wait;

use kvindex_testkit::certificates::{Authority, Files as Folder};
use kvindex_testkit_node::TestCluster;
use kvindex_testkit_node::messages::{batch, stored, worker};

fn tls(folder: &Folder, name: Option<&str>) -> TlsConfig {
    let named = |key, file| TlsFile::new(key, folder.path(file));
    let files = TlsFiles {
        cert: named("tls.peer_cert", "cert.pem"),
        key: named("tls.peer_key", "key.pem"),
        ca: Some(named("tls.peer_ca", "ca.pem")),
    };
    TlsConfig {
        peer: Some(PeerTlsConfig {
            files,
            name: name.map(str::to_owned),
        }),
        public: None,
    }
}

/// Checks that a batch accepted by one node reaches all.
async fn check_replication(rig: &mut TestCluster, id: &str) {
    let node = rig.node(1);
    node.register_as(worker(id)).await;
    node.publish(batch(id, 1, 0, vec![stored(3)])).await;
    rig.wait_equal().await;
}

/// Waits until a node's attempt to join has failed.
async fn wait_rejected(rig: &TestCluster, slot: usize) {
    let reason = |rig: &TestCluster| rig.not_joined_reason(slot);
    rig.wait("the attempt to join fails", |rig| !reason(rig).is_empty())
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_without_a_valid_certificate_cannot_join() {
    let ca = Authority::new("peers");
    let other = Authority::new("other");
    let folder = Folder::with_certificate(&ca.sign(&["peers.test"]), &ca);
    let mut rig = TestCluster::with_slots(4);
    rig.base.tls = tls(&folder, Some("peers.test"));
    for slot in 0..3 {
        rig.start(slot).await;
    }
    rig.wait_ready().await;
    check_replication(&mut rig, "w-1").await;

    // Without TLS and with a certificate of another CA, the node gets no reply and the cluster does
    // not change.
    let address = rig.peer_address(0);
    let ask = GrpcTransport::default();
    let error = ask
        .call(&address, Bytes::from_static(b"x"), wait::TIMEOUT)
        .await
        .unwrap_err();
    assert!(
        error
            .to_string()
            .contains("requires TLS: set tls.peer_cert"),
        "{error}"
    );
    let foreign = Folder::with_certificate(&other.sign(&["peers.test"]), &ca);
    foreign.write("ca.pem", &format!("{}{}", ca.pem, other.pem));
    rig.base.tls = tls(&foreign, Some("peers.test"));
    rig.start(3).await;
    wait_rejected(&rig, 3).await;
    assert_eq!(
        (rig.id(3), rig.known(0).len()),
        (0, 3),
        "a node with a foreign certificate must not join"
    );
    rig.stop(3).await;
    // A certificate of the same CA without a node's name, like that of a client.
    let client = Folder::with_certificate(&ca.sign(&["router.test"]), &ca);
    rig.base.tls = tls(&client, Some("peers.test"));
    rig.start(3).await;
    wait_rejected(&rig, 3).await;
    assert_eq!(
        (rig.id(3), rig.known(0).len()),
        (0, 3),
        "a node with a client's certificate must not join"
    );
    rig.stop(3).await;
    check_replication(&mut rig, "w-2").await;

    // The same slot with a valid certificate.
    rig.base.tls = tls(&folder, Some("peers.test"));
    rig.start(3).await;
    rig.wait("the fourth node", |rig| {
        rig.id(3) > 0 && rig.known(0).len() == 4
    })
    .await;
    rig.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_continues_while_certificates_are_replaced() {
    let ca = Authority::new("peers");
    let folder = Folder::with_certificate(&ca.sign(&["127.0.0.1"]), &ca);
    let mut rig = TestCluster::with_slots(3);
    rig.base.tls = tls(&folder, None);
    rig.start_all().await;
    rig.wait_ready().await;
    check_replication(&mut rig, "w-1").await;
    // Open links would hide a certificate of the wrong CA until the next restart.
    folder.put(&Authority::new("other").sign(&["127.0.0.1"]));
    let refused = "kvindex_file_refused{file=\"peer_certificate\"}";
    for slot in 0..3 {
        rig.node(slot).wait_for_metric(refused, 1).await;
    }
    folder.put(&ca.sign(&["127.0.0.1"]));
    let taken = "kvindex_tls_reloads_total{listener=\"peer\",result=\"taken\"}";
    for slot in 0..3 {
        rig.node(slot).wait_for_metric(taken, 1).await;
    }
    check_replication(&mut rig, "w-2").await;
    let metrics = rig.node(0).metrics().await;
    assert_eq!(metrics.count(taken), 1);
    assert_eq!(
        metrics.count("kvindex_tls_certificate_expiry_seconds{listener=\"peer\"}"),
        4_070_908_800
    );
    // A restarted node opens all its connections again, with the new certificate.
    rig.stop(2).await;
    rig.start(2).await;
    rig.wait_ready().await;
    check_replication(&mut rig, "w-3").await;
    rig.stop_all().await;
}

#[tokio::test]
async fn expired_certificate_prevents_startup() {
    let ca = Authority::new("peers");
    let folder = Folder::with_certificate(&ca.sign_until(&["127.0.0.1"], 2021), &ca);
    let mut rig = TestCluster::with_slots(1);
    rig.base.tls = tls(&folder, None);
    let error = rig.start_as(0, |_| ()).await.unwrap_err().to_string();
    assert!(
        error.contains("tls.peer_cert") && error.contains("expired on"),
        "{error}"
    );
}
