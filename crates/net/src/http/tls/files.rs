//! Reads and parses the files of certificates, keys and CAs. Errors contain the configuration key
//! and the path of the file.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use tokio_rustls::rustls::RootCertStore;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};

/// A file with the configuration key that sets its path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TlsFile {
    /// The configuration key.
    pub key: &'static str,
    /// Path of the file.
    pub path: PathBuf,
}

/// Why certificates cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{key} = {}: {reason}", path.display())]
pub struct TlsError {
    /// Configuration key of the file.
    pub key: &'static str,
    /// Path of the file.
    pub path: PathBuf,
    /// Cause.
    pub reason: String,
}

/// Files of a certificate, its private key, and the CA that verifies the other end.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TlsFiles {
    /// The certificate, with intermediate certificates if there are any.
    pub cert: TlsFile,
    /// Private key of the certificate.
    pub key: TlsFile,
    /// CA that signs the certificates of the other end.
    pub ca: Option<TlsFile>,
}

/// Contents of the files.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct PemContents {
    cert: (TlsFile, Vec<u8>),
    key: (TlsFile, Vec<u8>),
    ca: Option<(TlsFile, Vec<u8>)>,
}

/// Parsed contents of the files.
#[derive(Debug)]
pub(super) struct KeyMaterial {
    pub(super) chain: Vec<CertificateDer<'static>>,
    pub(super) key: PrivateKeyDer<'static>,
    pub(super) roots: Option<RootCertStore>,
    /// The certificate's validity period, in seconds since 1970.
    pub(super) validity: Range<i64>,
}

impl TlsFile {
    /// Creates a reference to a file.
    #[must_use]
    pub fn new(key: &'static str, path: impl AsRef<Path>) -> Self {
        Self {
            key,
            path: path.as_ref().to_owned(),
        }
    }

    pub(super) fn error(&self, reason: impl Into<String>) -> TlsError {
        TlsError {
            key: self.key,
            path: self.path.clone(),
            reason: reason.into(),
        }
    }

    /// Reads the file as a list of CA certificates.
    pub(crate) fn read_authorities(&self) -> Result<RootCertStore, TlsError> {
        let (file, bytes) = self.read()?;
        roots(&file, &bytes)
    }

    fn read(&self) -> Result<(Self, Vec<u8>), TlsError> {
        let bytes = crate::read_pem_file(&self.path)
            .map_err(|error| self.error(format!("cannot read it: {error}")))?;
        Ok((self.clone(), bytes))
    }
}

impl TlsFiles {
    pub(super) fn read(&self) -> Result<PemContents, TlsError> {
        Ok(PemContents {
            cert: self.cert.read()?,
            key: self.key.read()?,
            ca: self.ca.as_ref().map(TlsFile::read).transpose()?,
        })
    }
}

impl PemContents {
    pub(super) fn material(&self) -> Result<KeyMaterial, TlsError> {
        let (file, bytes) = &self.cert;
        let chain = certificates(file, bytes)?;
        let validity = check_validity(file, &chain)?;
        let (file, bytes) = &self.key;
        let key = PrivateKeyDer::from_pem_slice(bytes).map_err(|_| {
            file.error("contains no private key in PEM (PKCS#8, PKCS#1 or SEC1, not encrypted)")
        })?;
        let roots = self
            .ca
            .as_ref()
            .map(|(file, bytes)| roots(file, bytes))
            .transpose()?;
        Ok(KeyMaterial {
            chain,
            key,
            roots,
            validity,
        })
    }

    pub(super) fn cert_file(&self) -> &TlsFile {
        &self.cert.0
    }

    pub(super) fn ca_file(&self) -> &TlsFile {
        self.ca.as_ref().map_or(&self.cert.0, |(file, _)| file)
    }
}

fn certificates(file: &TlsFile, bytes: &[u8]) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(bytes).collect();
    match found {
        Ok(found) if !found.is_empty() => Ok(found),
        Ok(_) => Err(file.error("contains no certificate in PEM")),
        Err(error) => Err(file.error(format!("is not valid PEM: {error}"))),
    }
}

/// Returns the certificate's validity period. Returns an error if it has expired or is not valid yet.
fn check_validity(file: &TlsFile, chain: &[CertificateDer<'_>]) -> Result<Range<i64>, TlsError> {
    let leaf = chain.first().map(AsRef::as_ref).unwrap_or_default();
    let (_, leaf) = x509_parser::parse_x509_certificate(leaf)
        .map_err(|error| file.error(format!("contains no valid certificate: {error}")))?;
    let valid = leaf.validity();
    let not_before = valid.not_before;
    let not_after = valid.not_after;
    let now = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
    if not_after.timestamp() < now {
        return Err(file.error(format!("the certificate expired on {not_after}")));
    }
    if not_before.timestamp() > now {
        return Err(file.error(format!(
            "the certificate is not valid before {not_before}; check the clock"
        )));
    }
    Ok(not_before.timestamp()..not_after.timestamp())
}

fn roots(file: &TlsFile, bytes: &[u8]) -> Result<RootCertStore, TlsError> {
    let mut roots = RootCertStore::empty();
    for certificate in certificates(file, bytes)? {
        roots
            .add(certificate)
            .map_err(|error| file.error(format!("is not a valid CA certificate: {error}")))?;
    }
    Ok(roots)
}
