//! Decides when to reconnect to an engine. libzmq reconnects by itself after a network error, and
//! reports that. After a protocol error (wrong socket type, frame over the limit) it gives up
//! without a report, and with a server that uses another protocol it may wait forever.

use std::fmt;

use zmq::SocketEvent;

use crate::limits::MAX_FRAME_BYTES;

/// Shortest delay before reconnecting after libzmq gave up, in milliseconds.
const MIN_BACKOFF_MS: u64 = 100;
/// Longest delay before reconnecting after libzmq gave up, in milliseconds.
const MAX_BACKOFF_MS: u64 = 5_000;

/// How long a ZeroMQ handshake may take, in milliseconds.
const HANDSHAKE_MS: u64 = 5_000;

/// Uptime after which a connection counts as stable, in milliseconds. A stable connection resets
/// the backoff and the list of reported failures.
const STABLE_MS: u64 = 10_000;

/// libzmq's error number for a peer that requires another security mechanism,
/// `ZMQ_PROTOCOL_ERROR_ZMTP_MECHANISM_MISMATCH`.
const MECHANISM_MISMATCH: u32 = 0x1100_0002;

/// Why a connection failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LinkFailure {
    /// The peer requires PLAIN, CURVE or GSSAPI authentication.
    Authentication,
    /// Protocol error in the handshake, with libzmq's error number.
    Protocol(u32),
    /// The peer closed the connection before the handshake was complete.
    ClosedEarly,
    /// The peer is not a publisher, or not a ZeroMQ socket.
    NoPublisher,
    /// The handshake was not completed in time.
    NoHandshake,
    /// A publisher sent a frame that libzmq rejected.
    Frame,
}

impl fmt::Display for LinkFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Authentication => f.write_str(
                "the socket at this address asks for authentication, which kvindex does not support",
            ),
            Self::Protocol(number) => write!(f, "ZeroMQ protocol error {number:#x} in the handshake"),
            Self::ClosedEarly => f.write_str("the peer closed the connection before the ZeroMQ handshake"),
            Self::NoPublisher => {
                f.write_str("the socket at this address is not a ZeroMQ publisher; check the port")
            }
            Self::NoHandshake => write!(f, "no ZeroMQ handshake within {HANDSHAKE_MS} ms; check the port"),
            Self::Frame => {
                write!(f, "the engine sent a malformed frame, or one of more than {MAX_FRAME_BYTES} bytes")
            }
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LinkState {
    /// libzmq is connecting, and retries by itself.
    Connecting,
    /// The connection opened at this time, but the handshake is not complete.
    Handshaking(u64),
    /// A publisher has been connected since this time.
    Publishing(u64),
    /// The connection ended at this time, and libzmq has not reported that it reconnects.
    Ended(u64, LinkFailure),
}

/// State of a subscription's connection, derived from its monitor's events.
#[derive(Debug)]
pub(super) struct ReconnectTracker {
    state: LinkState,
    /// Reason that the monitor reported for a failing handshake.
    handshake_failure: Option<LinkFailure>,
    backoff_ms: u64,
    /// Failures reported since the last stable connection.
    reported: Vec<LinkFailure>,
}

impl Default for ReconnectTracker {
    fn default() -> Self {
        Self {
            state: LinkState::Connecting,
            handshake_failure: None,
            backoff_ms: MIN_BACKOFF_MS,
            reported: Vec::new(),
        }
    }
}

impl ReconnectTracker {
    /// Processes a monitor event with its value. Returns a failure if it was not reported yet.
    pub(super) fn on_event(
        &mut self,
        event: SocketEvent,
        value: u32,
        now_ms: u64,
    ) -> Option<LinkFailure> {
        match event {
            SocketEvent::CONNECTED | SocketEvent::ACCEPTED => {
                self.state = LinkState::Handshaking(now_ms);
                self.handshake_failure = None;
            }
            SocketEvent::HANDSHAKE_SUCCEEDED => self.state = LinkState::Publishing(now_ms),
            SocketEvent::HANDSHAKE_FAILED_AUTH => {
                self.handshake_failure = Some(LinkFailure::Authentication);
            }
            SocketEvent::HANDSHAKE_FAILED_PROTOCOL if value == MECHANISM_MISMATCH => {
                self.handshake_failure = Some(LinkFailure::Authentication);
            }
            SocketEvent::HANDSHAKE_FAILED_PROTOCOL => {
                self.handshake_failure = Some(LinkFailure::Protocol(value));
            }
            SocketEvent::HANDSHAKE_FAILED_NO_DETAIL => {
                self.handshake_failure = Some(LinkFailure::ClosedEarly);
            }
            SocketEvent::CONNECT_RETRIED => self.state = LinkState::Connecting,
            SocketEvent::DISCONNECTED => return self.on_disconnect(now_ms),
            _ => {}
        }
        None
    }

    fn on_disconnect(&mut self, now_ms: u64) -> Option<LinkFailure> {
        let refused = self.handshake_failure.take();
        if let LinkState::Publishing(since) = self.state {
            if now_ms.saturating_sub(since) >= STABLE_MS {
                self.backoff_ms = MIN_BACKOFF_MS;
                self.reported = Vec::new();
            }
            // Report nothing yet, because a rejected frame and an engine shutdown look the same
            // here. It was a rejected frame only if libzmq does not reconnect by itself.
            self.state = LinkState::Ended(now_ms, LinkFailure::Frame);
            return None;
        }
        let failure = refused.unwrap_or(LinkFailure::NoPublisher);
        self.state = LinkState::Ended(now_ms, failure);
        self.report(failure)
    }

    fn report(&mut self, failure: LinkFailure) -> Option<LinkFailure> {
        if self.reported.contains(&failure) {
            return None;
        }
        self.reported.push(failure);
        Some(failure)
    }

    /// Returns the last failure that was reported since the last stable connection.
    pub(super) fn last_failure(&self) -> Option<&LinkFailure> {
        self.reported.last()
    }

    /// Returns true if kvindex must reconnect, because libzmq gave up or the handshake timed out.
    pub(super) fn is_due(&self, now_ms: u64) -> bool {
        match self.state {
            LinkState::Connecting | LinkState::Publishing(_) => false,
            LinkState::Handshaking(since) => now_ms.saturating_sub(since) >= HANDSHAKE_MS,
            LinkState::Ended(since, _) => now_ms.saturating_sub(since) >= self.backoff_ms,
        }
    }

    /// Records that a new connection is being made. Returns the previous one's failure if it was
    /// not reported yet.
    pub(super) fn reconnecting(&mut self) -> Option<LinkFailure> {
        let failure = match std::mem::replace(&mut self.state, LinkState::Connecting) {
            LinkState::Ended(_, failure) => failure,
            _ => LinkFailure::NoHandshake,
        };
        self.backoff_ms = (self.backoff_ms * 2).min(MAX_BACKOFF_MS);
        self.report(failure)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use SocketEvent::{
        CONNECT_RETRIED, CONNECTED, DISCONNECTED, HANDSHAKE_FAILED_NO_DETAIL,
        HANDSHAKE_FAILED_PROTOCOL, HANDSHAKE_SUCCEEDED,
    };

    /// Processes events, one per millisecond from `at_ms` on. Returns the reported failures.
    fn on_event(
        connection: &mut ReconnectTracker,
        at_ms: u64,
        events: &[(SocketEvent, u32)],
    ) -> Vec<LinkFailure> {
        let events = (at_ms..).zip(events);
        events
            .filter_map(|(now, (event, value))| connection.on_event(*event, *value, now))
            .collect()
    }

    #[test]
    fn abandoned_connection_is_reopened_with_growing_pauses() {
        let mut connection = ReconnectTracker::default();
        let wrong_kind = [(CONNECTED, 1), (DISCONNECTED, 1)];
        assert!(!connection.is_due(u64::MAX), "libzmq retries by itself");
        assert_eq!(
            on_event(&mut connection, 0, &wrong_kind),
            [LinkFailure::NoPublisher]
        );
        let mut now = 1;
        let mut pauses = Vec::new();
        for _ in 0..8 {
            let pause = (0..)
                .find(|pause| connection.is_due(now + pause))
                .unwrap_or_default();
            pauses.push(pause);
            now += pause;
            assert_eq!(connection.reconnecting(), None, "reported already");
            assert_eq!(on_event(&mut connection, now, &wrong_kind), []);
            now += 1;
        }
        assert_eq!(pauses, [100, 200, 400, 800, 1600, 3200, 5000, 5000]);
        // A different failure is reported. The same failure is reported again only after a stable
        // connection.
        let password = [
            (CONNECTED, 1),
            (HANDSHAKE_FAILED_PROTOCOL, MECHANISM_MISMATCH),
            (DISCONNECTED, 1),
        ];
        assert_eq!(
            on_event(&mut connection, now, &password),
            [LinkFailure::Authentication]
        );
        assert_eq!(
            on_event(
                &mut connection,
                now,
                &[(CONNECTED, 1), (HANDSHAKE_SUCCEEDED, 0)]
            ),
            []
        );
        now += 2 * STABLE_MS;
        assert_eq!(
            on_event(
                &mut connection,
                now,
                &[(DISCONNECTED, 1), (CONNECT_RETRIED, 100)]
            ),
            []
        );
        assert_eq!(
            on_event(&mut connection, now, &password),
            [LinkFailure::Authentication]
        );
        assert!(connection.is_due(now + 2 + MIN_BACKOFF_MS));
    }

    #[test]
    fn connection_is_not_reopened_while_libzmq_retries() {
        let mut connection = ReconnectTracker::default();
        let engine_left = [
            (CONNECTED, 1),
            (HANDSHAKE_SUCCEEDED, 0),
            (DISCONNECTED, 1),
            (CONNECT_RETRIED, 100),
        ];
        assert_eq!(on_event(&mut connection, 0, &engine_left), []);
        assert!(!connection.is_due(u64::MAX));
        let closed = [
            (CONNECTED, 1),
            (HANDSHAKE_FAILED_NO_DETAIL, 104),
            (DISCONNECTED, 1),
            (CONNECT_RETRIED, 9),
        ];
        assert_eq!(
            on_event(&mut connection, 9, &closed),
            [LinkFailure::ClosedEarly]
        );
        assert_eq!(on_event(&mut connection, 20, &closed), []);
        assert!(!connection.is_due(u64::MAX));
    }

    #[test]
    fn refused_frames_and_missing_handshakes_are_reported() {
        let mut connection = ReconnectTracker::default();
        on_event(
            &mut connection,
            0,
            &[(CONNECTED, 1), (HANDSHAKE_SUCCEEDED, 0), (DISCONNECTED, 1)],
        );
        assert!(connection.is_due(500));
        assert_eq!(connection.reconnecting(), Some(LinkFailure::Frame));
        on_event(&mut connection, 1_000, &[(CONNECTED, 1)]);
        assert!(!connection.is_due(1_000 + HANDSHAKE_MS - 1));
        assert!(connection.is_due(1_000 + HANDSHAKE_MS));
        assert_eq!(connection.reconnecting(), Some(LinkFailure::NoHandshake));
    }
}
