//! TLS configuration of the connection to a node, and readable TLS errors.

use std::error::Error;
use std::fmt;
use std::io;

use tokio_rustls::rustls::{self, AlertDescription, CertificateError, InvalidMessage};
use tonic::transport::{Certificate, ClientTlsConfig, Identity, Uri};

/// The CA, client certificate and server name of a TLS connection.
#[derive(Clone, Default, PartialEq, Eq)]
pub(crate) struct Tls {
    pub(crate) ca: Option<Vec<u8>>,
    pub(crate) identity: Option<(Vec<u8>, Vec<u8>)>,
    pub(crate) server_name: Option<String>,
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

    /// Returns the TLS configuration for an `https` address; `None` without a CA.
    pub(crate) fn config(&self, uri: &Uri) -> Option<ClientTlsConfig> {
        let ca = self.ca.as_ref()?;
        // IPv6 addresses have brackets in a URI but not in a certificate.
        let host = uri
            .host()
            .unwrap_or_default()
            .trim_start_matches('[')
            .trim_end_matches(']');
        let name = self.server_name.as_deref().unwrap_or(host);
        let mut config = ClientTlsConfig::new()
            .ca_certificate(Certificate::from_pem(ca))
            .domain_name(name);
        if let Some((certificate, key)) = &self.identity {
            config = config.identity(Identity::from_pem(certificate, key));
        }
        Some(config)
    }
}

/// Returns a description with a remedy if the error or one of its causes comes from TLS.
pub(crate) fn describe_error(error: &(dyn Error + 'static)) -> Option<String> {
    let mut next = Some(error);
    let mut texts = String::new();
    while let Some(error) = next {
        let inner = error
            .downcast_ref::<io::Error>()
            .and_then(io::Error::get_ref);
        let inner = inner.map(|inner| inner as &(dyn Error + 'static));
        let tls = error
            .downcast_ref()
            .or_else(|| inner.and_then(|inner| inner.downcast_ref()));
        if let Some(tls) = tls {
            return Some(describe_rustls_error(tls));
        }
        texts.push_str(&error.to_string());
        next = inner.or_else(|| error.source());
    }
    describe_by_text(&texts)
}

const RECIPE: &str = r#"for an openssl command that makes a valid one, see "Create a certificate" in the security guide"#;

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

/// Finds the cause in the error text: HTTP/2 errors only keep the text of the error that broke the
/// connection.
fn describe_by_text(texts: &str) -> Option<String> {
    let alerts = [
        ("CertificateRequired", AlertDescription::CertificateRequired),
        ("UnknownCA", AlertDescription::UnknownCA),
        ("CertificateExpired", AlertDescription::CertificateExpired),
        ("BadCertificate", AlertDescription::BadCertificate),
    ];
    // HTTP/2's error text for a plain-text connection to a TLS port.
    if texts.contains("minimum requirements") {
        return Some("the node speaks TLS there: use https://".into());
    }
    // These three errors have the same cause. Which one occurs depends on timing.
    if ["connection closed", "broken pipe", "connection reset"]
        .iter()
        .any(|end| texts.contains(end))
    {
        // List the likely causes, because the real one may be lost: in TLS 1.3 a client certificate
        // is rejected after the client considers itself connected, and the HTTP layer drops the
        // final TLS alert.
        let why = "the node may have stopped, speak TLS (use https://), or demand another client certificate";
        return Some(format!("connection closed; {why}"));
    }
    let found = alerts
        .iter()
        .find(|(word, _)| texts.contains(&format!("fatal alert: {word}")));
    found.and_then(|(_, alert)| describe_alert(*alert))
}
