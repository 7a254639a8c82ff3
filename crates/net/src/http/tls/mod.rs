//! TLS for all listeners, by rustls. The public and the metrics listener share a server
//! certificate; only the public one can require client certificates. On peer links both ends need a
//! certificate. Certificates are reloaded while the node runs.
//!
//! The cryptography is ring's. It has no post-quantum key exchange, but the alternative, aws-lc-rs,
//! would add a large C library to every first build.
//!
//! No CA is built in, and the system's roots are not used. With them, any public certificate for a
//! hijacked name would pass as a node's.
//!
//! The accepting end of a peer link checks `tls.peer_name` if that is set, and otherwise only the
//! CA. It does not compare the certificate with the source address, because pods connect from
//! addresses that are in no certificate.

mod explain;
mod files;
mod reload;

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::net::TcpStream;
use tokio_rustls::rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use tokio_rustls::rustls::pki_types::{CertificateDer, InvalidDnsNameError, ServerName, UnixTime};
use tokio_rustls::rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use tokio_rustls::rustls::{self, ClientConfig, ServerConfig};
use tokio_rustls::{TlsAcceptor, TlsConnector, client, server};

use super::metrics::NetMetrics;
use crate::address::HostPort;
use crate::tls_client::{CERTIFICATE_RECIPE, TlsClient, tls_provider};
pub use explain::explain_tls_error;
use files::{KeyMaterial, PemContents};
pub use files::{TlsError, TlsFile, TlsFiles};
pub use reload::CertificateReload;
use reload::Reloadable;

/// Whether clients need a certificate.
#[derive(
    Debug,
    Clone,
    Copy,
    Default,
    PartialEq,
    Eq,
    strum::EnumString,
    strum::IntoStaticStr,
    strum::VariantArray,
)]
#[strum(serialize_all = "snake_case")]
pub enum ClientAuth {
    /// A valid certificate is required.
    #[default]
    Require,
    /// A certificate is optional, but must be valid.
    Optional,
}

impl ClientAuth {
    /// Returns the name of the value, as in the configuration.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// First byte of every TLS connection: the type of a handshake record.
pub(crate) const HANDSHAKE: u8 = 0x16;

/// Supported HTTP versions, preferred first.
const PUBLIC_ALPN: [&[u8]; 2] = [b"h2", b"http/1.1"];
const PEER_ALPN: [&[u8]; 1] = [b"h2"];

/// Loads the certificate of the public listener like a node does at start, and returns its
/// validity period.
///
/// # Errors
/// Returns an error that names the setting if a file cannot be read or used.
pub fn examine_public_certificate(
    files: &TlsFiles,
    client_auth: ClientAuth,
) -> Result<Range<SystemTime>, TlsError> {
    let (_, validity) = listener_configs(&files.read()?, client_auth)?;
    Ok(unix_time(validity.start)..unix_time(validity.end))
}

/// Loads the certificate of the peer listener like a node does at start, and returns its
/// validity period.
///
/// # Errors
/// Returns an error that names the setting if a file cannot be read or used.
pub fn examine_peer_certificate(files: &TlsFiles) -> Result<Range<SystemTime>, TlsError> {
    let (_, validity) = peer_configs(&files.read()?)?;
    Ok(unix_time(validity.start)..unix_time(validity.end))
}

fn unix_time(seconds: i64) -> SystemTime {
    UNIX_EPOCH + Duration::from_secs(u64::try_from(seconds).unwrap_or(0))
}

/// TLS of the public and the metrics listener.
#[derive(Debug, Clone)]
pub struct PublicTls(Reloadable<ListenerConfigs>);

#[derive(Debug)]
struct ListenerConfigs {
    public: Arc<ServerConfig>,
    metrics: Arc<ServerConfig>,
}

impl PublicTls {
    /// Loads the files.
    ///
    /// # Errors
    /// Returns an error that names the setting if a file cannot be read or used.
    pub fn load(
        files: &TlsFiles,
        auth: ClientAuth,
        metrics: &NetMetrics,
    ) -> Result<(Self, CertificateReload), TlsError> {
        let build = move |contents: &PemContents| listener_configs(contents, auth);
        let (configs, reload) = reload::load("public", files, metrics, build)?;
        Ok((Self(configs), reload))
    }

    /// Returns the acceptor for the next connection to the public listener.
    pub fn public(&self) -> TlsAcceptor {
        TlsAcceptor::from(Arc::clone(&self.0.last().settings.public))
    }

    /// Returns the acceptor for the next connection to the metrics listener. It never requires a
    /// certificate, because probes and scrapers often have none.
    pub fn metrics(&self) -> TlsAcceptor {
        TlsAcceptor::from(Arc::clone(&self.0.last().settings.metrics))
    }
}

fn listener_configs(
    contents: &PemContents,
    auth: ClientAuth,
) -> Result<(ListenerConfigs, Range<i64>), TlsError> {
    let material = contents.material()?;
    let public = server_config(contents, &material, auth, &PUBLIC_ALPN)?;
    let metrics = server_config(contents, &material, ClientAuth::Optional, &PUBLIC_ALPN)?;
    Ok((ListenerConfigs { public, metrics }, material.validity))
}

fn server_config(
    contents: &PemContents,
    material: &KeyMaterial,
    auth: ClientAuth,
    alpn: &[&[u8]],
) -> Result<Arc<ServerConfig>, TlsError> {
    let builder =
        ServerConfig::builder_with_provider(tls_provider()).with_safe_default_protocol_versions();
    let builder = builder.map_err(|error| contents.cert_file().error(error.to_string()))?;
    let builder = match &material.roots {
        None => builder.with_no_client_auth(),
        Some(roots) => {
            let verifier = WebPkiClientVerifier::builder_with_provider(
                Arc::new(roots.clone()),
                tls_provider(),
            );
            let verifier = match auth {
                ClientAuth::Require => verifier,
                ClientAuth::Optional => verifier.allow_unauthenticated(),
            };
            let verifier = verifier
                .build()
                .map_err(|error| contents.ca_file().error(error.to_string()))?;
            builder.with_client_cert_verifier(verifier)
        }
    };
    let mut config = builder
        .with_single_cert(material.chain.clone(), material.key.clone_key())
        .map_err(|error| contents.cert_file().error(describe_key_error(&error)))?;
    config.alpn_protocols = alpn.iter().map(|protocol| protocol.to_vec()).collect();
    Ok(Arc::new(config))
}

fn describe_key_error(error: &rustls::Error) -> String {
    match error {
        rustls::Error::InconsistentKeys(_) => {
            "the private key does not belong to this certificate".into()
        }
        other => {
            format!("the certificate and its key cannot be used ({other}); {CERTIFICATE_RECIPE}")
        }
    }
}

/// TLS of links between nodes, for both ends.
#[derive(Debug, Clone)]
pub struct PeerTls {
    configs: Reloadable<PeerConfigs>,
    /// Name that every peer's certificate must contain, instead of its address.
    name: Option<ServerName<'static>>,
}

#[derive(Debug)]
struct PeerConfigs {
    server: Arc<ServerConfig>,
    client: Arc<ClientConfig>,
}

impl PeerTls {
    /// Loads the files.
    ///
    /// # Errors
    /// Returns an error that names the setting if a file cannot be read or used.
    pub fn load(
        files: &TlsFiles,
        name: Option<&str>,
        metrics: &NetMetrics,
    ) -> Result<(Self, CertificateReload), TlsError> {
        let name = name.map(server_name).transpose()?;
        let (configs, reload) = reload::load("peer", files, metrics, peer_configs)?;
        Ok((Self { configs, name }, reload))
    }

    /// Starts TLS on an outgoing connection. Verifies that the certificate contains the host of
    /// `address`, or the name that all peers share.
    pub async fn connect(
        &self,
        address: &str,
        stream: TcpStream,
    ) -> io::Result<client::TlsStream<TcpStream>> {
        let name = match &self.name {
            Some(name) => name.clone(),
            None => expected_name(address)
                .ok_or_else(|| io::Error::other(format!("{address} has no host name to verify")))?,
        };
        let connector = TlsConnector::from(Arc::clone(&self.configs.last().settings.client));
        connector.connect(name, stream).await
    }

    /// Starts TLS on an incoming connection and verifies the certificate of the other node.
    pub(crate) async fn accept(
        &self,
        stream: TcpStream,
    ) -> io::Result<server::TlsStream<TcpStream>> {
        let acceptor = TlsAcceptor::from(Arc::clone(&self.configs.last().settings.server));
        let stream = acceptor.accept(stream).await?;
        if let Some(name) = &self.name {
            let presented = stream
                .get_ref()
                .1
                .peer_certificates()
                .and_then(|chain| chain.first());
            check_name(presented, name)
                .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
        }
        Ok(stream)
    }
}

fn peer_configs(contents: &PemContents) -> Result<(PeerConfigs, Range<i64>), TlsError> {
    let material = contents.material()?;
    let server = server_config(contents, &material, ClientAuth::Require, &PEER_ALPN)?;
    let roots = material
        .roots
        .clone()
        .unwrap_or_else(rustls::RootCertStore::empty);
    check_accepted_by_peers(&material.chain, &roots).map_err(|error| {
        let ca = contents.ca_file().key;
        contents.cert_file().error(format!(
            "{ca} does not accept this certificate ({error}), so other nodes would not either; it must be signed by that CA, for serverAuth and clientAuth"
        ))
    })?;
    let client = TlsClient {
        authorities: Some(roots),
        identity: Some((material.chain.clone(), material.key.clone_key())),
        protocols: &PEER_ALPN,
    };
    let client = client
        .build()
        .map_err(|error| contents.cert_file().error(describe_key_error(&error)))?;
    Ok((PeerConfigs { server, client }, material.validity))
}

/// Verifies the issuer and the usages of this node's certificate, for both ends of a link. Otherwise
/// a wrong one would show only when a link is opened again, perhaps weeks later.
fn check_accepted_by_peers(
    chain: &[CertificateDer<'_>],
    roots: &rustls::RootCertStore,
) -> Result<(), Box<dyn std::error::Error>> {
    let (leaf, intermediates) = chain
        .split_first()
        .ok_or(rustls::Error::NoCertificatesPresented)?;
    let now = UnixTime::now();
    WebPkiClientVerifier::builder_with_provider(Arc::new(roots.clone()), tls_provider())
        .build()?
        .verify_client_cert(leaf, intermediates, now)?;
    let algorithms = tls_provider().signature_verification_algorithms.all;
    let leaf = ParsedCertificate::try_from(leaf)?;
    verify_server_cert_signed_by_trust_anchor(&leaf, roots, intermediates, now, algorithms)?;
    Ok(())
}

/// Parses `tls.peer_name` as a name that a certificate can contain.
fn server_name(name: &str) -> Result<ServerName<'static>, TlsError> {
    let invalid =
        |error: InvalidDnsNameError| TlsFile::new("tls.peer_name", name).error(error.to_string());
    ServerName::try_from(name.to_owned()).map_err(invalid)
}

/// Returns the name that the certificate of `address` must contain: the host without brackets,
/// interface and trailing dot.
fn expected_name(address: &str) -> Option<ServerName<'static>> {
    let host = HostPort::parse(address).ok()?.host;
    let text = host
        .ip()
        .map_or_else(|| host.lookup_name(), |ip| ip.to_string());
    ServerName::try_from(text.trim_end_matches('.').to_owned()).ok()
}

fn check_name(
    presented: Option<&CertificateDer<'_>>,
    name: &ServerName<'_>,
) -> Result<(), rustls::Error> {
    let presented = presented.ok_or(rustls::Error::NoCertificatesPresented)?;
    verify_server_name(&ParsedCertificate::try_from(presented)?, name)
}

#[cfg(test)]
#[path = "tls_test.rs"]
mod tests;
