//! Explains why a gateway's TLS handshakes with the picker fail.
//!
//! Such a gateway answers every request with status 500 and no reason, so the picker's log is where
//! an operator finds the cause.

use kvindex_net::{HandshakeError, LogThrottle};
use std::net::SocketAddr;
use tokio_rustls::rustls::{Error, PeerMisbehaved};

const INVALID_NAME: &str = "refused a gateway whose TLS server name is not a host name; Istio sends the name of its \
    cluster, outbound|PORT||HOST, unless the chart's EnvoyFilter is in the Gateway's namespace: set picker.istio=true, \
    and list that namespace in picker.gatewayNamespaces";
const PLAINTEXT: &str = "refused a gateway that sends plain text to the TLS port; Istio needs the chart's \
    DestinationRule: set picker.istio=true. Let another gateway use TLS, or start the picker with --plaintext";
const OTHER: &str = "a gateway's TLS handshake failed; if the gateway verifies certificates, give the picker one that \
    it trusts, with picker.tlsSecretName or --tls-cert";

/// Limits the warnings for each cause, because a gateway reconnects for every request.
#[derive(Debug, Default)]
pub(crate) struct HandshakeLog {
    invalid_name: LogThrottle,
    plaintext: LogThrottle,
    other: LogThrottle,
}

impl HandshakeLog {
    /// Logs the cause of a failed handshake, and its remedy.
    pub(super) fn warn(&self, peer: SocketAddr, error: &HandshakeError) {
        let (throttle, message) = match error {
            HandshakeError::WrongProtocol(_) => (&self.plaintext, PLAINTEXT),
            HandshakeError::Tls(error) => {
                match error.get_ref().and_then(|cause| cause.downcast_ref()) {
                    Some(Error::PeerMisbehaved(
                        PeerMisbehaved::ServerNameMustContainOneHostName,
                    )) => (&self.invalid_name, INVALID_NAME),
                    Some(_) => (&self.other, OTHER),
                    // Errors of the socket are normal, because a client may leave at any time.
                    None => return,
                }
            }
        };
        if throttle.is_due() {
            tracing::warn!(%peer, %error, "{message}");
        }
    }
}
