//! The TLS certificate that picker and router serve.
//!
//! # Calls to engines
//!
//! The `EngineClient` of `kvindex-engines` verifies the engines' certificates. By default it
//! accepts any, because most engines are known by an IP address and have a self-signed certificate
//! or none, so no CA would fit.
//!
//! `--engine-ca` makes TLS mandatory, whatever scheme is registered. A registration without HTTPS
//! would otherwise switch the verification off, and a pod that has no worker yet has no scheme at
//! all. So one router cannot mix verified and plain engines.
//!
//! A certificate must contain the called host, or the one name of `--engine-server-name`, with
//! which one engine can pass as another. Checking only the CA would let every holder of a
//! certificate of a company's CA pass as an engine. A name in each worker's definition would let a
//! registration choose what is verified.

mod handshake_log;

use kvindex_net::{ClientAuth, HandshakeError, NetMetrics, PublicTls, Tasks, TlsFiles};
use std::error::Error;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::net::TcpStream;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::pki_types::PrivateKeyDer;
use tokio_rustls::{Accept, TlsAcceptor};

use crate::serving::ServeError;
pub(crate) use handshake_log::HandshakeLog;

/// Whether the port for requests uses TLS, and with which certificate. The admin port never does.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum ServingTls {
    /// No TLS.
    #[default]
    Plaintext,
    /// A certificate that is created at start, for gateways that use TLS without checking the
    /// picker's identity.
    SelfSigned,
    /// The certificate in these files. If they change, new connections get the new one.
    Files(TlsFiles),
}

impl ServingTls {
    /// Loads or creates the certificate, and adds the task that reloads it to `tasks`. Returns
    /// `None` for plain text.
    pub(crate) fn start(
        &self,
        tasks: &mut Tasks,
        metrics: &NetMetrics,
    ) -> Result<Option<Acceptor>, ServeError> {
        let certificate = match self {
            Self::Plaintext => return Ok(None),
            Self::SelfSigned => Certificate::Fixed(self_signed().map_err(ServeError::SelfSigned)?),
            Self::Files(files) => {
                let (certificate, reload) = PublicTls::load(files, ClientAuth::default(), metrics)?;
                tasks.spawn("certificate reload", reload);
                Certificate::Reloaded(certificate)
            }
        };
        Ok(Some(Acceptor {
            certificate,
            failure_log: None,
        }))
    }
}

/// Starts TLS on incoming connections.
#[derive(Clone)]
pub(crate) struct Acceptor {
    certificate: Certificate,
    failure_log: Option<Arc<HandshakeLog>>,
}

#[derive(Clone)]
enum Certificate {
    Fixed(TlsAcceptor),
    Reloaded(PublicTls),
}

impl Acceptor {
    /// Warns of failed handshakes. By default they are logged only at the debug level, because any
    /// client can cause them.
    pub(crate) fn with_failure_log(mut self, log: HandshakeLog) -> Self {
        self.failure_log = Some(Arc::new(log));
        self
    }

    /// Starts a handshake with the current certificate.
    pub(crate) fn accept(&self, socket: TcpStream) -> Accept<TcpStream> {
        match &self.certificate {
            Certificate::Fixed(acceptor) => acceptor.accept(socket),
            Certificate::Reloaded(certificate) => certificate.public().accept(socket),
        }
    }

    /// Warns of a failed handshake, if this acceptor has a log for that.
    pub(crate) fn warn_of_failure(&self, peer: SocketAddr, error: &HandshakeError) {
        if let Some(log) = &self.failure_log {
            log.warn(peer, error);
        }
    }
}

fn self_signed() -> Result<TlsAcceptor, Box<dyn Error + Send + Sync>> {
    // By default, Envoy refuses a certificate with rcgen's default curve, P-384.
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    let params = rcgen::CertificateParams::new(["kvindex-picker".to_owned()])?;
    let certificate = params.self_signed(&key)?;
    let key = PrivateKeyDer::Pkcs8(key.serialize_der().into());
    let mut config = ServerConfig::builder_with_provider(kvindex_net::tls_provider())
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_single_cert(vec![certificate.der().clone()], key)?;
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Ok(TlsAcceptor::from(Arc::new(config)))
}
