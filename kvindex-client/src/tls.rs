//! TLS configuration of the connection to a node, and readable TLS errors.

use std::error::Error;
use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::future::BoxFuture;
use hyper_util::rt::TokioIo;
use kvindex_net::{CERTIFICATE_RECIPE as RECIPE, Renewable, TcpConnector, TlsCause, TlsClient};
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio_rustls::rustls::{
    self, AlertDescription, CertificateError, InvalidMessage, RootCertStore,
};
use tonic::codegen::{Service, StdError};
use tonic::transport::Uri;

/// The CA, client certificate and server name of a TLS connection.
#[derive(Clone, Default, PartialEq, Eq)]
pub(crate) struct Tls {
    pub(crate) ca: Option<Pem>,
    /// The client certificate and its key.
    pub(crate) identity: Option<(Pem, Pem)>,
    pub(crate) server_name: Option<String>,
}

/// The loaded CA and client certificate. All connections of a client share them.
pub(crate) type Certificates = Renewable<Arc<rustls::ClientConfig>>;

/// Certificates or a key in PEM format.
#[derive(Clone, PartialEq, Eq)]
pub(crate) enum Pem {
    Bytes(Vec<u8>),
    File(PathBuf),
}

impl Pem {
    fn read(&self) -> Result<Vec<u8>, String> {
        match self {
            Self::Bytes(bytes) => Ok(bytes.clone()),
            Self::File(path) => kvindex_net::read_pem_file(path)
                .map_err(|error| format!("cannot read {}: {error}", path.display())),
        }
    }

    /// Returns at least one certificate. `role` names them in errors.
    fn certificates(&self, role: &str) -> Result<Vec<CertificateDer<'static>>, String> {
        let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&self.read()?).collect();
        match found {
            Ok(found) if !found.is_empty() => Ok(found),
            Ok(_) => Err(format!("{role} contains no certificate in PEM")),
            Err(error) => Err(format!("{role} is not valid PEM: {error}")),
        }
    }
}

impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Keep the private key out of logs.
        f.debug_struct("Tls")
            .field("ca", &self.ca.is_some())
            .field("identity", &self.identity.is_some())
            .field("server_name", &self.server_name)
            .finish()
    }
}

impl Tls {
    pub(crate) fn is_unset(&self) -> bool {
        *self == Self::default()
    }

    /// Returns a connector that starts TLS on the connections of `tcp`. `host` is that of the
    /// node's URL.
    pub(crate) fn connector(
        &self,
        host: &str,
        tcp: TcpConnector,
        config: Certificates,
    ) -> Result<TlsConnector, String> {
        // IPv6 addresses have brackets in a URI but not in a certificate.
        let host = host.trim_start_matches('[').trim_end_matches(']');
        let name = self.server_name.as_deref().unwrap_or(host);
        let name = ServerName::try_from(name.to_owned())
            .map_err(|_| format!("the server name {name:?} is no DNS name or IP address"))?;
        Ok(TlsConnector { tcp, config, name })
    }

    /// Loads the certificates. Returns `None` without a CA.
    pub(crate) fn certificates(&self) -> Result<Option<Certificates>, String> {
        if self.ca.is_none() {
            return Ok(None);
        }
        let tls = self.clone();
        Renewable::load(move || tls.load()).map(Some)
    }

    fn load(&self) -> Result<Arc<rustls::ClientConfig>, String> {
        let mut roots = RootCertStore::empty();
        if let Some(ca) = &self.ca {
            roots.add_parsable_certificates(ca.certificates("the CA")?);
        }
        let identity = match &self.identity {
            None => None,
            Some((certificate, key)) => {
                let chain = certificate.certificates("the client certificate")?;
                let key = PrivateKeyDer::from_pem_slice(&key.read()?)
                    .map_err(|_| "the client's key contains no private key in PEM")?;
                Some((chain, key))
            }
        };
        let client = TlsClient {
            authorities: Some(roots),
            identity,
            protocols: &[b"h2"],
        };
        client
            .build()
            .map_err(|error| format!("the client certificate and its key cannot be used: {error}"))
    }
}

/// Opens each connection with the certificates that are current then. tonic's own connector keeps
/// its first ones.
#[derive(Clone)]
pub(crate) struct TlsConnector {
    tcp: TcpConnector,
    config: Certificates,
    name: ServerName<'static>,
}

impl Service<Uri> for TlsConnector {
    type Response = TokioIo<TlsStream<TcpStream>>;
    type Error = StdError;
    type Future = BoxFuture<'static, Result<Self::Response, StdError>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), StdError>> {
        self.tcp.poll_ready(context).map_err(Into::into)
    }

    fn call(&mut self, address: Uri) -> Self::Future {
        let connecting = self.tcp.call(address);
        let config = self.config.clone();
        let name = self.name.clone();
        Box::pin(async move {
            let socket = connecting.await?.into_inner();
            let connector = tokio_rustls::TlsConnector::from(config.current().await);
            let stream = connector.connect(name, socket).await?;
            if stream.get_ref().1.alpn_protocol() != Some(b"h2") {
                return Err("the server does not offer HTTP/2, which gRPC needs".into());
            }
            Ok(TokioIo::new(stream))
        })
    }
}

/// Returns a description with a remedy if the error or one of its causes comes from TLS.
pub(crate) fn describe_error(error: &(dyn Error + 'static)) -> Option<String> {
    Some(match TlsCause::find(error)? {
        TlsCause::Failed(error) => describe_rustls_error(&error),
        TlsCause::Required => "the node speaks TLS there: use https://".into(),
        TlsCause::Closed => "connection closed; the node may have stopped, speak TLS (use https://), or demand another client certificate".into(),
    })
}

fn describe_rustls_error(error: &rustls::Error) -> String {
    match error {
        rustls::Error::InvalidCertificate(
            CertificateError::UnknownIssuer | CertificateError::BadSignature,
        ) => "the node's certificate is not signed by this CA".into(),
        rustls::Error::InvalidCertificate(
            CertificateError::Expired | CertificateError::ExpiredContext { .. },
        ) => format!("the node's certificate expired ({error})"),
        rustls::Error::InvalidCertificate(
            CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
        ) => format!(
            "the node's certificate is for another name ({error}); give one of its names as the server name (--server-name)"
        ),
        rustls::Error::InvalidCertificate(error)
            if error.to_string().contains("CaUsedAsEndEntity") =>
        {
            format!(
                "the node's certificate is marked as a CA, and needs basicConstraints=CA:FALSE; {RECIPE}"
            )
        }
        rustls::Error::InvalidCertificate(error) => {
            format!("the node's certificate is not usable for TLS ({error}); {RECIPE}")
        }
        rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType) => {
            "the node does not speak TLS there: use http://".into()
        }
        rustls::Error::AlertReceived(alert) => describe_alert(*alert)
            .unwrap_or_else(|| format!("the node aborted the TLS handshake: {error}")),
        other => format!("TLS: {other}"),
    }
}

fn describe_alert(alert: AlertDescription) -> Option<String> {
    let text = match alert {
        AlertDescription::CertificateRequired => "the node requires a client certificate",
        AlertDescription::UnknownCA => "the node does not trust the CA of the client certificate",
        AlertDescription::CertificateExpired => {
            "the node rejected the client certificate: it has expired"
        }
        AlertDescription::BadCertificate | AlertDescription::CertificateUnknown => {
            "the node rejected the client certificate"
        }
        _ => return None,
    };
    Some(text.into())
}
