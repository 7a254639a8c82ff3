//! Engines that serve TLS, with and without a CA to verify them.

use futures_util::future::join_all;
use kvindex_client::v1;
use kvindex_engines::{EngineAddress, EngineCall, EngineClient, EngineError};
use kvindex_net::{ServerName, ServerTrust, Tasks, TlsFile, TlsFiles};
use kvindex_testkit::certificates::{Authority, Files, Signed};
use kvindex_testkit::wait;
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};

use super::rig::{FRONTS, Front, Rig, gateway_options, prompt};
use super::worker::Worker;
use crate::{GatewayOptions, ServingTls};

/// An engine behind a port that ends TLS.
struct TlsEngine {
    address: EngineAddress,
    worker: Worker,
    _tasks: Tasks,
    _files: Files,
}

impl TlsEngine {
    async fn start(certificate: &Signed) -> Self {
        let files = Files::new();
        files.put(certificate);
        let tls = ServingTls::Files(TlsFiles {
            cert: TlsFile::new("cert", files.path("cert.pem")),
            key: TlsFile::new("key", files.path("key.pem")),
            ca: None,
        });
        let mut tasks = Tasks::default();
        let acceptor = tls
            .start(&mut tasks, &kvindex_net::NetMetrics::default())
            .unwrap()
            .unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("https://{}", listener.local_addr().unwrap());
        let worker = Worker::start();
        let plain_address = worker.engine.address();
        tasks.spawn("TLS port", async move {
            loop {
                let (socket, _) = listener.accept().await.unwrap();
                let handshake = acceptor.accept(socket);
                tokio::spawn(async move {
                    let mut caller = handshake.await?;
                    let mut engine = TcpStream::connect(plain_address).await?;
                    copy_bidirectional(&mut caller, &mut engine).await
                });
            }
        });
        Self {
            address: EngineAddress::parse(&url).unwrap(),
            worker,
            _tasks: tasks,
            _files: files,
        }
    }

    /// Starts an engine with a certificate of another CA, and one with a certificate for other
    /// addresses.
    async fn impostors(ca: &Authority) -> [Self; 2] {
        [
            Self::start(&Authority::new("other").sign(&["127.0.0.1"])).await,
            Self::start(&ca.sign(&["10.0.0.7", "engine.example"])).await,
        ]
    }
}

/// Writes the CA into a file, which lasts as long as the returned folder.
fn trust_in(ca: &Authority, shared_name: Option<&'static str>) -> (ServerTrust, Files) {
    let files = Files::new();
    files.write("ca.pem", &ca.pem);
    let name = shared_name.map(|name| ServerName::try_from(name).unwrap());
    let trust = ServerTrust::from_file(TlsFile::new("ca", files.path("ca.pem")), name);
    (trust.unwrap(), files)
}

#[tokio::test(flavor = "multi_thread")]
async fn with_a_ca_only_verified_engines_get_calls() {
    let run = async |front| {
        let ca = Authority::new("engines");
        let (engine_trust, _files) = trust_in(&ca, None);
        let options = GatewayOptions {
            engine_trust,
            ..gateway_options()
        };
        // The rig's own two engines serve plain HTTP.
        let mut rig = Rig::start(front, options).await;
        let genuine = TlsEngine::start(&ca.sign(&["127.0.0.1"])).await;
        let impostors = TlsEngine::impostors(&ca).await;
        for engine in impostors.iter().chain([&genuine]) {
            // Registered without HTTPS, so that no call of the node passes the TLS port.
            let worker = v1::RegisterRequest {
                worker_id: engine.address.authority.clone(),
                address: Some(engine.address.authority.clone()),
                model: "m".into(),
                ..Default::default()
            };
            rig.client.register(worker).await.unwrap();
        }
        wait::until("the front has the engines", async || {
            rig.fleet.all().len() == 5
        })
        .await;
        rig.index.take().unwrap().stop().await;
        wait::until("only the genuine engine is reachable", async || {
            let mut engines = rig.fleet.all();
            engines.retain(|engine| engine.condition_name() != "unreachable");
            let addresses = engines.iter().map(|engine| &engine.address.authority);
            addresses.eq([&genuine.address.authority])
        })
        .await;
        wait::until("the front reads its metrics", async || {
            !genuine.worker.engine.requests_to("/metrics").is_empty()
        })
        .await;
        if front == Front::Router {
            assert_eq!(rig.post("Bearer key", &prompt("a")).await.status, 200);
        }
        for impostor in &impostors {
            assert!(impostor.worker.engine.requests().is_empty(), "{front:?}");
        }
    };
    join_all(FRONTS.map(run)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn certificate_is_rejected_only_with_a_ca_and_the_error_names_no_engine() {
    let ca = Authority::new("engines");
    let (trust, _files) = trust_in(&ca, None);
    let verifying = EngineClient::with_trust(trust);
    let by_default = EngineClient::with_trust(GatewayOptions::default().engine_trust);
    let call = EngineCall::get("/metrics");
    for impostor in TlsEngine::impostors(&ca).await {
        let refused = verifying.fetch(&impostor.address, call.clone(), 100).await;
        let cause = "it has no certificate that --engine-ca accepts; the log has the cause";
        assert_eq!(refused, Err(EngineError::Unreachable(cause.to_owned())));
        let accepted = by_default.fetch(&impostor.address, call.clone(), 100).await;
        assert_eq!(accepted.unwrap().0, 200);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn shared_name_replaces_the_address_and_still_needs_the_ca_and_tls() {
    const NAME: &str = "vllm.models.svc";
    let ca = Authority::new("engines");
    let (trust, _files) = trust_in(&ca, Some(NAME));
    let client = EngineClient::with_trust(trust);
    let is_reached = async |address: &EngineAddress| {
        let call = EngineCall::get("/metrics");
        client.send(address, call).await.is_ok()
    };
    let genuine = TlsEngine::start(&ca.sign(&[NAME])).await;
    wait::until("the engine with the name is reached", async || {
        is_reached(&genuine.address).await
    })
    .await;
    for certificate in [
        ca.sign(&["127.0.0.1", "other.models.svc"]),
        Authority::new("other").sign(&[NAME]),
    ] {
        let impostor = TlsEngine::start(&certificate).await;
        assert!(!is_reached(&impostor.address).await);
    }
    let plain = EngineAddress::parse(&genuine.worker.address).unwrap();
    assert!(!is_reached(&plain).await);
}
