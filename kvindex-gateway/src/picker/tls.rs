//! The picker's certificate for connections from gateways.

use anyhow::Context;
use std::sync::Arc;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::{ServerConfig, crypto};

/// A certificate with its key.
#[derive(Clone)]
pub struct TlsIdentity {
    /// The certificate chain, in PEM format.
    pub certificate: Vec<u8>,
    /// The private key, in PEM format.
    pub key: Vec<u8>,
}

impl std::fmt::Debug for TlsIdentity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // Keeps the key out of logs.
        f.debug_struct("TlsIdentity").finish_non_exhaustive()
    }
}

impl TlsIdentity {
    /// Creates a certificate for gateways that use TLS without checking the picker's identity.
    ///
    /// # Errors
    /// If no key can be generated.
    pub fn self_signed() -> anyhow::Result<Self> {
        let made = rcgen::generate_simple_self_signed(["kvindex-picker".to_owned()])?;
        Ok(Self {
            certificate: made.cert.pem().into(),
            key: made.signing_key.serialize_pem().into(),
        })
    }

    pub(super) fn acceptor(&self) -> anyhow::Result<TlsAcceptor> {
        let chain: Result<_, _> = CertificateDer::pem_slice_iter(&self.certificate).collect();
        let key = PrivateKeyDer::from_pem_slice(&self.key).context("invalid key")?;
        let mut config =
            ServerConfig::builder_with_provider(Arc::new(crypto::ring::default_provider()))
                .with_safe_default_protocol_versions()?
                .with_no_client_auth()
                .with_single_cert(chain.context("invalid certificate")?, key)
                .context("invalid certificate or key")?;
        config.alpn_protocols = vec![b"h2".to_vec()];
        Ok(TlsAcceptor::from(Arc::new(config)))
    }
}
