//! Distinguishes an engine that closed its port from one whose host is gone.

use kvindex_engines::EngineError;
use std::io::ErrorKind;

/// Returns true if the connection was refused, which shows that the engine's host is alive.
pub(super) fn is_closed_port(error: &EngineError) -> bool {
    let EngineError::Unreachable(cause) = error else {
        return false;
    };
    // Compare texts, because `EngineError` keeps only the operating system's message, not its
    // `ErrorKind`.
    let refused = ErrorKind::ConnectionRefused.to_string();
    cause.to_lowercase().contains(&refused)
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvindex_engines::{EngineAddress, EngineCall, EngineClient};
    use tokio::net::TcpSocket;

    #[tokio::test]
    async fn only_a_refused_connection_is_a_closed_port() {
        let not_listening = TcpSocket::new_v4().unwrap();
        not_listening.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let address = not_listening.local_addr().unwrap().to_string();
        let address = EngineAddress::parse(&address).unwrap();
        let client = EngineClient::default();
        let sent = client.send(&address, EngineCall::get("/metrics")).await;
        let error = sent.map(drop).unwrap_err();
        assert!(is_closed_port(&error), "{error}");

        for kind in [ErrorKind::TimedOut, ErrorKind::HostUnreachable] {
            assert!(!is_closed_port(&EngineError::Unreachable(kind.to_string())));
        }
    }
}
