//! Explains TLS errors. The messages of rustls give the cause but no remedy. "The peer" is the
//! other end of the connection.

use std::error::Error;
use tokio_rustls::rustls::{self, AlertDescription, CertificateError, InvalidMessage};

use crate::tls_client::{CERTIFICATE_RECIPE as RECIPE, TlsCause};

/// Returns an explanation if `error` or one of its causes is a TLS error.
pub fn explain_tls_error(error: &(dyn Error + 'static)) -> Option<String> {
    match TlsCause::find(error)? {
        TlsCause::Failed(error) => Some(describe(&error)),
        TlsCause::Required => {
            Some("the peer requires TLS: set tls.peer_cert, tls.peer_key and tls.peer_ca".into())
        }
        TlsCause::Closed => None,
    }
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
