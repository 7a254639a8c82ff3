//! Builds the settings of every TLS client, and finds a TLS error among the causes of another.

use std::error::Error;
use std::io;
use std::sync::Arc;
use tokio_rustls::rustls::client::danger::{
    HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier,
};
use tokio_rustls::rustls::crypto::{CryptoProvider, ring};
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use tokio_rustls::rustls::{
    self, AlertDescription, ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme,
};

/// The end of an error text about an unusable certificate.
pub const CERTIFICATE_RECIPE: &str = r#"for an openssl command that makes a valid one, see "Create a certificate" in the security guide"#;

/// Returns the cryptography for all TLS configurations. Pass it explicitly, because another library
/// may set the process-wide default.
#[allow(
    deprecated,
    reason = "ring has no post-quantum key exchange, and the alternative needs CMake to build"
)]
pub fn tls_provider() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
}

/// The settings of a TLS client.
#[derive(Debug)]
pub struct TlsClient {
    /// The authorities that may sign the server's certificate; `None` accepts any certificate.
    pub authorities: Option<RootCertStore>,
    /// The client's certificate chain and its key.
    pub identity: Option<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>)>,
    /// The protocols to offer (ALPN), preferred first.
    pub protocols: &'static [&'static [u8]],
}

impl TlsClient {
    /// Returns the settings in the form of rustls.
    ///
    /// # Errors
    /// Returns an error if the client's certificate and key cannot be used together.
    pub fn build(self) -> Result<Arc<ClientConfig>, rustls::Error> {
        let builder = ClientConfig::builder_with_provider(tls_provider())
            .with_safe_default_protocol_versions()?;
        let builder = match self.authorities {
            Some(authorities) => builder.with_root_certificates(authorities),
            None => builder
                .dangerous()
                .with_custom_certificate_verifier(Arc::new(AnyCertificate)),
        };
        let mut config = match self.identity {
            Some((chain, key)) => builder.with_client_auth_cert(chain, key)?,
            None => builder.with_no_client_auth(),
        };
        config.alpn_protocols = self.protocols.iter().map(|name| name.to_vec()).collect();
        Ok(Arc::new(config))
    }
}

/// The part that TLS has in an error.
#[derive(Debug, Clone, PartialEq)]
pub enum TlsCause {
    /// TLS has failed.
    Failed(rustls::Error),
    /// The server has refused plain HTTP/2, because it requires TLS.
    Required,
    /// The connection was closed without a reason. In TLS 1.3 a client certificate is rejected
    /// after the client considers itself connected, and the HTTP layer may drop that final alert.
    Closed,
}

impl TlsCause {
    /// Searches an error and its causes. Returns `None` if TLS has no part in it.
    pub fn find(error: &(dyn Error + 'static)) -> Option<Self> {
        let mut next = Some(error);
        let mut texts = String::new();
        while let Some(error) = next {
            if let Some(tls) = error.downcast_ref::<rustls::Error>() {
                return Some(Self::Failed(tls.clone()));
            }
            texts.push_str(&error.to_string());
            // `io::Error::source` skips the inner error itself.
            let inner = error.downcast_ref().and_then(io::Error::get_ref);
            let inner = inner.map(|inner| inner as &(dyn Error + 'static));
            next = inner.or_else(|| error.source());
        }
        Self::from_texts(&texts)
    }

    /// An error of h2 keeps only the text of the error that broke the connection.
    fn from_texts(texts: &str) -> Option<Self> {
        // h2's text for the code INADEQUATE_SECURITY.
        if texts.contains("minimum requirements") {
            return Some(Self::Required);
        }
        let alerts = [
            AlertDescription::CertificateRequired,
            AlertDescription::UnknownCA,
            AlertDescription::CertificateExpired,
            AlertDescription::BadCertificate,
        ];
        let mut errors = alerts.into_iter().map(rustls::Error::AlertReceived);
        if let Some(error) = errors.find(|error| texts.contains(&error.to_string())) {
            return Some(Self::Failed(error));
        }
        // Which of these three occurs depends on timing.
        let ends = ["connection closed", "broken pipe", "connection reset"];
        let is_closed = ends.iter().any(|end| texts.contains(end));
        is_closed.then_some(Self::Closed)
    }
}

#[derive(Debug)]
struct AnyCertificate;

impl ServerCertVerifier for AnyCertificate {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        tls_provider()
            .signature_verification_algorithms
            .supported_schemes()
    }
}
