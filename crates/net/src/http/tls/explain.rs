//! Explains TLS errors. The messages of rustls give the cause but no remedy. "The peer" is the
//! other end of the connection.

use std::error::Error;
use std::io;
use tokio_rustls::rustls::{self, AlertDescription, CertificateError, InvalidMessage};

pub(super) const RECIPE: &str = r#"for an openssl command that makes a valid one, see "Create a certificate" in the security guide"#;

/// Returns an explanation if `error` or one of its causes is a TLS error.
pub fn explain_tls_error(error: &(dyn Error + 'static)) -> Option<String> {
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
            return Some(describe(tls));
        }
        texts.push_str(&error.to_string());
        // `io::Error::source` skips the inner error itself.
        next = inner.or_else(|| error.source());
    }
    describe_from_text(&texts)
}

fn describe(error: &rustls::Error) -> String {
    use AlertDescription as Alert;
    match error {
        rustls::Error::InvalidCertificate(error) => describe_certificate_error(error),
        rustls::Error::NoCertificatesPresented => {
            "the peer sent no certificate, but one is required".into()
        }
        rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType) => {
            "the peer does not use TLS".into()
        }
        rustls::Error::AlertReceived(Alert::CertificateRequired) => {
            "the peer requires a client certificate".into()
        }
        rustls::Error::AlertReceived(Alert::UnknownCA) => {
            "the peer rejected this node's certificate: not signed by a CA that the peer trusts"
                .into()
        }
        rustls::Error::AlertReceived(Alert::CertificateExpired) => {
            "the peer rejected this node's certificate: it has expired".into()
        }
        rustls::Error::AlertReceived(
            Alert::BadCertificate | Alert::CertificateUnknown | Alert::UnsupportedCertificate,
        ) => format!("the peer rejected this node's certificate ({error}); {RECIPE}"),
        rustls::Error::AlertReceived(Alert::HandshakeFailure | Alert::ProtocolVersion) => {
            format!("no TLS version or cipher in common ({error})")
        }
        other => format!("TLS: {other}"),
    }
}

/// Finds the cause in the error text: HTTP/2 errors only keep the text of the error that broke the
/// connection.
fn describe_from_text(texts: &str) -> Option<String> {
    if texts.contains("minimum requirements") {
        return Some(
            "the peer requires TLS: set tls.peer_cert, tls.peer_key and tls.peer_ca".into(),
        );
    }
    let alerts = [
        ("CertificateRequired", AlertDescription::CertificateRequired),
        ("UnknownCA", AlertDescription::UnknownCA),
        ("CertificateExpired", AlertDescription::CertificateExpired),
        ("BadCertificate", AlertDescription::BadCertificate),
    ];
    let found = alerts
        .iter()
        .find(|(word, _)| texts.contains(&format!("fatal alert: {word}")));
    found.map(|(_, alert)| describe(&rustls::Error::AlertReceived(*alert)))
}

fn describe_certificate_error(error: &CertificateError) -> String {
    use CertificateError as Bad;
    match error {
        Bad::UnknownIssuer => "the peer's certificate is not signed by the configured CA".into(),
        Bad::Expired | Bad::ExpiredContext { .. } => {
            format!("the peer's certificate has expired ({error})")
        }
        Bad::NotValidYet | Bad::NotValidYetContext { .. } => {
            format!("the peer's certificate is not valid yet; check the clocks ({error})")
        }
        Bad::NotValidForName | Bad::NotValidForNameContext { .. } => {
            format!("the peer's certificate is for another name ({error})")
        }
        Bad::InvalidPurpose | Bad::InvalidPurposeContext { .. } => {
            format!(
                "the peer's certificate has the wrong key usage: servers need serverAuth, clients clientAuth ({error})"
            )
        }
        other if other.to_string().contains("CaUsedAsEndEntity") => {
            format!(
                "the peer's certificate is marked as a CA, and needs basicConstraints=CA:FALSE; {RECIPE}"
            )
        }
        other => format!("the peer's certificate is not usable for TLS ({other}); {RECIPE}"),
    }
}
