//! Tests handshakes over loopback: accepted and rejected certificates, error texts, and reloading.

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio_rustls::rustls::RootCertStore;
use tokio_rustls::rustls::pki_types::PrivateKeyDer;
use tokio_rustls::rustls::pki_types::pem::PemObject;

use super::*;
use kvindex_testkit::certificates::{Authority, Files as Folder, Signed};

fn files(folder: &Folder) -> TlsFiles {
    TlsFiles {
        cert: TlsFile::new("tls.cert", folder.path("cert.pem")),
        key: TlsFile::new("tls.key", folder.path("key.pem")),
        ca: None,
    }
}

fn files_with_ca(folder: &Folder) -> TlsFiles {
    TlsFiles {
        ca: Some(TlsFile::new("tls.client_ca", folder.path("ca.pem"))),
        ..files(folder)
    }
}

fn public(folder: &Folder, auth: Option<ClientAuth>) -> Result<PublicTls, TlsError> {
    let files = if auth.is_some() {
        files_with_ca(folder)
    } else {
        files(folder)
    };
    let auth_or = auth.unwrap_or_default();
    PublicTls::load(&files, auth_or, &NetMetrics::default()).map(|(tls, _)| tls)
}

fn peer(folder: &Folder, name: Option<&str>) -> PeerTls {
    PeerTls::load(&files_with_ca(folder), name, &NetMetrics::default())
        .unwrap()
        .0
}

/// Returns a connector that trusts `ca` and sends the certificate `identity`.
fn client(ca: &Authority, identity: Option<&Signed>) -> TlsConnector {
    let mut roots = RootCertStore::empty();
    roots
        .add(CertificateDer::from_pem_slice(ca.pem.as_bytes()).unwrap())
        .unwrap();
    let builder =
        ClientConfig::builder_with_provider(tls_provider()).with_safe_default_protocol_versions();
    let builder = builder.unwrap().with_root_certificates(roots);
    let config = match identity {
        None => builder.with_no_client_auth(),
        Some(signed) => {
            let chain = vec![CertificateDer::from_pem_slice(signed.cert.as_bytes()).unwrap()];
            let key = PrivateKeyDer::from_pem_slice(signed.key.as_bytes()).unwrap();
            builder.with_client_auth_cert(chain, key).unwrap()
        }
    };
    TlsConnector::from(Arc::new(config))
}

/// Sends one byte in each direction, and returns the results of server and client. Only after that
/// does a TLS 1.3 client know whether its certificate was accepted.
async fn exchange(
    acceptor: TlsAcceptor,
    connector: TlsConnector,
    name: &str,
) -> (Result<(), String>, Result<(), String>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let explain = |error: io::Error| explain_tls_error(&error).unwrap_or_else(|| error.to_string());
    let serves = async {
        let (stream, _) = listener.accept().await?;
        let mut stream = acceptor.accept(stream).await?;
        let byte = stream.read_u8().await?;
        stream.write_u8(byte).await?;
        stream.shutdown().await
    };
    let asks = async {
        let stream = TcpStream::connect(address).await?;
        let name = ServerName::try_from(name.to_owned()).unwrap();
        let mut stream = connector.connect(name, stream).await?;
        stream.write_u8(7).await?;
        assert_eq!(stream.read_u8().await?, 7);
        Ok(())
    };
    let (served, asked) = tokio::join!(serves, asks);
    (served.map_err(explain), asked.map_err(explain))
}

#[tokio::test]
async fn clients_with_the_right_ca_and_name_are_served() {
    let ca = Authority::new("ca");
    let folder = Folder::with_certificate(&ca.sign(&["index.test", "127.0.0.1"]), &ca);
    let tls = public(&folder, None).unwrap();
    for name in ["index.test", "127.0.0.1"] {
        assert_eq!(
            exchange(tls.public(), client(&ca, None), name).await,
            (Ok(()), Ok(())),
            "{name}"
        );
    }
}

#[tokio::test]
async fn client_errors_explain_untrusted_certificates() {
    let ca = Authority::new("ca");
    let other = Authority::new("other");
    let folder = Folder::with_certificate(&ca.sign(&["index.test"]), &ca);
    let tls = public(&folder, None).unwrap();
    let (_, asked) = exchange(tls.public(), client(&other, None), "index.test").await;
    assert_eq!(
        asked.unwrap_err(),
        "the peer's certificate is not signed by the configured CA"
    );
    let (served, asked) = exchange(tls.public(), client(&ca, None), "elsewhere.test").await;
    let asked = asked.unwrap_err();
    assert!(
        asked.contains("another name") && asked.contains("index.test"),
        "{asked}"
    );
    assert!(
        served
            .unwrap_err()
            .contains("rejected this node's certificate")
    );
}

#[tokio::test]
async fn only_certificates_of_the_configured_ca_are_accepted() {
    let ca = Authority::new("ca");
    let other = Authority::new("other");
    let folder = Folder::with_certificate(&ca.sign(&["index.test"]), &ca);
    let own = ca.sign(&["router"]);
    let foreign = other.sign(&["router"]);
    let old = ca.sign_until(&["router"], 2021);
    let required = public(&folder, Some(ClientAuth::Require)).unwrap();
    let asks =
        |tls: TlsAcceptor, shown: Option<&Signed>| exchange(tls, client(&ca, shown), "index.test");
    assert_eq!(asks(required.public(), Some(&own)).await, (Ok(()), Ok(())));
    let (served, asked) = asks(required.public(), None).await;
    assert!(served.unwrap_err().contains("sent no certificate"));
    assert_eq!(asked.unwrap_err(), "the peer requires a client certificate");
    let (served, asked) = asks(required.public(), Some(&foreign)).await;
    assert!(
        served
            .unwrap_err()
            .contains("not signed by the configured CA")
    );
    assert!(
        asked
            .unwrap_err()
            .contains("rejected this node's certificate")
    );
    let (served, asked) = asks(required.public(), Some(&old)).await;
    assert!(served.unwrap_err().contains("expired"));
    assert!(
        asked
            .unwrap_err()
            .contains("this node's certificate: it has expired")
    );
    // If certificates are optional, none is accepted but a foreign one is not. The metrics listener
    // is always like this.
    let optional = public(&folder, Some(ClientAuth::Optional)).unwrap();
    for tls in [optional.public(), required.metrics()] {
        assert_eq!(asks(tls.clone(), None).await, (Ok(()), Ok(())));
        assert_eq!(asks(tls.clone(), Some(&own)).await, (Ok(()), Ok(())));
        assert!(asks(tls, Some(&foreign)).await.0.is_err());
    }
}

#[tokio::test]
async fn errors_name_the_invalid_file_and_the_reason() {
    let ca = Authority::new("ca");
    let good = ca.sign(&["index.test"]);
    let refused = |change: &dyn Fn(&Folder), expected: &[&str]| {
        let folder = Folder::with_certificate(&good, &ca);
        change(&folder);
        let error = public(&folder, Some(ClientAuth::Require))
            .unwrap_err()
            .to_string();
        expected
            .iter()
            .for_each(|part| assert!(error.contains(part), "{part:?} in {error}"));
    };
    refused(
        &|f| f.write("cert.pem", "no"),
        &["tls.cert", "cert.pem", "no certificate in PEM"],
    );
    refused(
        &|f| f.write("key.pem", &good.cert),
        &["tls.key", "key.pem", "no private key in PEM"],
    );
    refused(
        &|f| f.write("ca.pem", ""),
        &["tls.client_ca", "no certificate in PEM"],
    );
    refused(
        &|f| f.write("key.pem", &ca.sign(&["x"]).key),
        &["tls.cert", "does not belong to this certificate"],
    );
    refused(
        &|f| std::fs::remove_file(f.path("key.pem")).unwrap(),
        &["tls.key", "cannot read it"],
    );
    let no_key = "-----BEGIN PRIVATE KEY-----\nAAAA\n-----END PRIVATE KEY-----\n";
    refused(
        &|f| f.write("key.pem", no_key),
        &["cannot be used", "openssl"],
    );
    let old = ca.sign_until(&["index.test"], 2021);
    refused(&|f| f.put(&old), &["tls.cert", "expired on", "2021"]);
}

#[tokio::test(start_paused = true)]
async fn valid_certificates_are_reloaded_and_invalid_ones_rejected() {
    let ca = Authority::new("ca");
    let next = Authority::new("next");
    let folder = Folder::with_certificate(&ca.sign(&["index.test"]), &ca);
    let metrics = NetMetrics::default();
    let (tls, reload) = PublicTls::load(&files(&folder), ClientAuth::default(), &metrics).unwrap();
    tokio::spawn(reload);
    let works = async |ca: &Authority| {
        exchange(tls.public(), client(ca, None), "index.test")
            .await
            .1
            .is_ok()
    };
    // Returns the numbers of taken and refused certificates after several checks. The clock only
    // advances while no check is running, so the files are not changed during one.
    let reloads = async || {
        tokio::time::sleep(Duration::from_secs(9)).await;
        metrics.reloads("public")
    };
    assert_eq!(reloads().await, [0, 0]);
    // Half of a rotation: the new certificate with the old key.
    let new = next.sign(&["index.test"]);
    folder.write("cert.pem", &new.cert);
    assert_eq!(reloads().await, [0, 1], "reported once");
    assert!(works(&ca).await && !works(&next).await);
    // The other half of the rotation.
    assert_eq!(reloads().await, [0, 1]);
    folder.write("key.pem", &new.key);
    assert_eq!(reloads().await, [1, 1]);
    assert!(works(&next).await && !works(&ca).await);
    // Invalid again, then back to the contents in use.
    assert_eq!(reloads().await, [1, 1]);
    folder.write("key.pem", "");
    assert_eq!(reloads().await, [1, 2]);
    folder.write("key.pem", &new.key);
    assert_eq!(reloads().await, [1, 2]);
    assert!(works(&next).await);
}

/// Connects two nodes; returns the results of both ends.
async fn between(
    acceptor: &PeerTls,
    dialler: &PeerTls,
    host: &str,
) -> (Result<(), String>, Result<(), String>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let explain = |error: io::Error| explain_tls_error(&error).unwrap_or_else(|| error.to_string());
    let serves = async {
        let (stream, _) = listener.accept().await?;
        let mut stream = acceptor.accept(stream).await?;
        let byte = stream.read_u8().await?;
        stream.write_u8(byte).await?;
        stream.shutdown().await
    };
    let asks = async {
        let stream = TcpStream::connect(address).await?;
        let mut stream = dialler
            .connect(&format!("{host}:{}", address.port()), stream)
            .await?;
        stream.write_u8(7).await?;
        stream.read_u8().await.map(|_| ())
    };
    let (served, asked) = tokio::join!(serves, asks);
    (served.map_err(explain), asked.map_err(explain))
}

#[tokio::test]
async fn nodes_verify_each_others_certificates() {
    let ca = Authority::new("ca");
    let other = Authority::new("other");
    let folder = |signed: &Signed| Folder::with_certificate(signed, &ca);
    let by_address = folder(&ca.sign(&["127.0.0.1", "node-1.test"]));
    let node = peer(&by_address, None);
    for host in ["127.0.0.1", "node-1.test", "node-1.test."] {
        assert_eq!(
            between(&node, &node, host).await,
            (Ok(()), Ok(())),
            "{host}"
        );
    }
    let (_, asked) = between(&node, &node, "node-2.test").await;
    assert!(asked.unwrap_err().contains("another name"));
    // A certificate of another CA, on either end.
    let foreign = Folder::with_certificate(&other.sign(&["127.0.0.1"]), &ca);
    let refused = examine_peer_certificate(&files_with_ca(&foreign)).unwrap_err();
    assert!(refused.reason.contains("does not accept"), "{refused}");
    foreign.write("ca.pem", &format!("{}{}", ca.pem, other.pem));
    let foreign = peer(&foreign, None);
    let (served, asked) = between(&node, &foreign, "127.0.0.1").await;
    assert!(
        served
            .unwrap_err()
            .contains("not signed by the configured CA")
    );
    assert!(asked.is_err());
    let (_, asked) = between(&foreign, &node, "127.0.0.1").await;
    assert!(
        asked
            .unwrap_err()
            .contains("not signed by the configured CA")
    );
}

#[tokio::test]
async fn shared_peer_name_is_verified_at_both_ends() {
    let ca = Authority::new("ca");
    let shared = Folder::with_certificate(&ca.sign(&["peers.test"]), &ca);
    let node = peer(&shared, Some("peers.test"));
    assert_eq!(between(&node, &node, "127.0.0.1").await, (Ok(()), Ok(())));
    // Signed by the same CA for another purpose, for example for a client of the public port.
    let client = Folder::with_certificate(&ca.sign(&["router.test", "127.0.0.1"]), &ca);
    let client = peer(&client, Some("peers.test"));
    let (served, _) = between(&node, &client, "127.0.0.1").await;
    assert!(served.unwrap_err().contains("another name"));
    let (_, asked) = between(&client, &node, "127.0.0.1").await;
    assert!(asked.unwrap_err().contains("another name"));
}
