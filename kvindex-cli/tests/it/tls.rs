//! Tests of a node with TLS.

use kvindex_testkit_node::{Finished, Signal};

use crate::node::{Folder, KVINDEX, kvindex, run};

use kvindex_testkit::certificates::{Authority, Files};

#[test]
fn commands_use_tls_with_a_client_certificate() {
    let ca = Authority::new("ca");
    let files = Files::with_certificate(&ca.sign(&["127.0.0.1"]), &ca);
    let cert = files.text("cert.pem");
    let key = files.text("key.pem");
    let ca_file = files.text("ca.pem");
    let flags = [
        "--tls-cert",
        &cert,
        "--tls-key",
        &key,
        "--tls-client-ca",
        &ca_file,
    ];
    let node = KVINDEX.serve(&flags);
    assert!(node.url.starts_with("https://127.0.0.1:"), "{}", node.url);
    let identity = ["--client-cert", &cert, "--client-key", &key];
    let out = node.ok(&[&["workers", "--ca", &ca_file], &identity[..]].concat());
    assert!(
        out.contains("no workers") || out.contains("WORKER"),
        "{out}"
    );
    // Certificates from environment variables.
    let mut asks = kvindex(&["workers", "--server", &node.url]);
    asks.env("KVINDEX_CA", &ca_file)
        .env("KVINDEX_CLIENT_CERT", &cert)
        .env("KVINDEX_CLIENT_KEY", &key);
    assert!(asks.output().unwrap().status.success());
    let Finished { code, err, .. } = node.run(&["workers", "--ca", &ca_file]);
    assert!(
        code == 3 && err.contains("client certificate"),
        "{code}: {err}"
    );
    let other = Files::with_certificate(&ca.sign(&["x"]), &Authority::new("other"));
    let Finished { code, err, .. } = node.run(&["workers", "--ca", &other.text("ca.pem")]);
    assert!(
        code == 3 && err.contains("not signed by this CA"),
        "{code}: {err}"
    );
    let Finished { code, err, .. } = node.run(&["workers"]);
    assert!(code == 2 && err.contains("needs the CA"), "{code}: {err}");
    let Finished { code, err, .. } = node.run(&["workers", "--ca", "/no/such.pem"]);
    assert!(
        code == 2 && err.contains("--ca: cannot read /no/such.pem"),
        "{code}: {err}"
    );
    let plain = node.url.replace("https://", "http://");
    let Finished { code, err, .. } = run(&["workers", "--server", &plain]);
    assert!(code == 3 && err.contains("use https://"), "{code}: {err}");
    assert!(node.end(Signal::TERM).success());
}

#[test]
fn node_does_not_start_with_incomplete_tls_settings() {
    let folder = Folder::new("half-tls");
    let cert = folder.file("cert.pem");
    let key = folder.file("key.pem");
    let Finished { code, err, .. } =
        run(&["serve", "--listen", "127.0.0.1:0", "--tls-cert", &cert]);
    assert!(
        code == 2 && err.contains("tls.cert = ") && err.contains("needs tls.key"),
        "{code}: {err}"
    );
    let Finished { code, err, .. } = run(&[
        "serve",
        "--listen",
        "127.0.0.1:0",
        "--tls-cert",
        &cert,
        "--tls-key",
        &key,
    ]);
    assert!(
        code == 1 && err.contains("tls.cert = ") && err.contains("cannot read it"),
        "{code}: {err}"
    );
}
