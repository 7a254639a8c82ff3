//! Tracks the publishers of a subscription from the events of its ZeroMQ socket monitor. A
//! connecting socket has at most one publisher. A bound socket accepts every connection, including
//! a port scanner's, whose connect and disconnect must not be mistaken for an engine's.

/// A monitor event about one connection. ZeroMQ reports the connection's descriptor when it opens
/// and closes, but not when its handshake ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MonitorEvent {
    /// A connection was accepted. Its peer is not known yet.
    Accepted(u32),
    /// A connecting socket has a connection. Its previous one is closed, even if that was not
    /// reported.
    Connected(u32),
    /// A connecting socket has no connection.
    Connecting,
    /// A handshake succeeded: the peer is a publisher.
    HandshakeSucceeded,
    /// A handshake failed. The connection is closed next.
    HandshakeFailed,
    /// A connection was closed.
    Closed(u32),
}

#[derive(Debug)]
struct OpenConnection {
    descriptor: u32,
    publisher: bool,
}

/// The connections of one subscription.
#[derive(Debug, Default)]
pub(super) struct PublisherTracker {
    connections: Vec<OpenConnection>,
    handshake_failed: bool,
}

impl PublisherTracker {
    /// Returns the number of connected publishers.
    pub(super) fn publishers(&self) -> usize {
        self.connections
            .iter()
            .filter(|connection| connection.publisher)
            .count()
    }

    /// Processes a monitor event.
    pub(super) fn on_event(&mut self, change: MonitorEvent) {
        match change {
            MonitorEvent::Accepted(descriptor) => {
                self.connections.push(OpenConnection {
                    descriptor,
                    publisher: false,
                });
            }
            MonitorEvent::Connected(descriptor) => {
                self.connections = vec![OpenConnection {
                    descriptor,
                    publisher: false,
                }];
            }
            MonitorEvent::Connecting => self.connections.clear(),
            MonitorEvent::HandshakeSucceeded => self.mark_publisher(),
            MonitorEvent::HandshakeFailed => self.handshake_failed = true,
            MonitorEvent::Closed(descriptor) => self.close(descriptor),
        }
    }

    /// Marks the newest connection with an open handshake as a publisher. Handshakes are short, so
    /// it is the most likely one.
    fn mark_publisher(&mut self) {
        let waiting = self
            .connections
            .iter_mut()
            .rev()
            .find(|connection| !connection.publisher);
        if let Some(connection) = waiting {
            connection.publisher = true;
        }
    }

    fn close(&mut self, descriptor: u32) {
        let handshake_failed = std::mem::take(&mut self.handshake_failed);
        let Some(at) = self
            .connections
            .iter()
            .position(|c| c.descriptor == descriptor)
        else {
            return;
        };
        let closed = self.connections.remove(at);
        if handshake_failed && closed.publisher {
            // The closed peer was not a publisher: the successful handshake belonged to another
            // connection.
            self.mark_publisher();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::MonitorEvent::{
        Accepted, Closed, Connected, Connecting, HandshakeFailed, HandshakeSucceeded,
    };
    use super::*;

    fn after(changes: &[MonitorEvent]) -> usize {
        let mut peers = PublisherTracker::default();
        changes.iter().for_each(|change| peers.on_event(*change));
        peers.publishers()
    }

    #[test]
    fn publishers_are_counted_until_they_disconnect() {
        assert_eq!(after(&[Accepted(7)]), 0);
        assert_eq!(after(&[Accepted(7), HandshakeSucceeded]), 1);
        assert_eq!(after(&[Accepted(7), HandshakeSucceeded, Closed(7)]), 0);
        assert_eq!(
            after(&[
                Accepted(7),
                HandshakeSucceeded,
                Accepted(8),
                HandshakeSucceeded
            ]),
            2
        );
        assert_eq!(
            after(&[
                Accepted(7),
                HandshakeSucceeded,
                Accepted(8),
                HandshakeSucceeded,
                Closed(7)
            ]),
            1
        );
    }

    #[test]
    fn connecting_socket_has_at_most_one_publisher() {
        let first = [Connected(7), HandshakeSucceeded];
        assert_eq!(after(&first), 1);
        assert_eq!(after(&[&first[..], &[Connected(8)]].concat()), 0);
        assert_eq!(
            after(&[&first[..], &[Connected(8), HandshakeSucceeded]].concat()),
            1
        );
        assert_eq!(after(&[&first[..], &[Connecting]].concat()), 0);
    }

    #[test]
    fn refused_peer_does_not_change_the_publisher_count() {
        assert_eq!(
            after(&[
                Accepted(7),
                HandshakeSucceeded,
                Accepted(8),
                HandshakeFailed,
                Closed(8)
            ]),
            1
        );
        // A socket of the wrong type is disconnected without a handshake event.
        assert_eq!(
            after(&[Accepted(7), HandshakeSucceeded, Accepted(8), Closed(8)]),
            1
        );
    }

    #[test]
    fn silent_peer_is_not_counted_as_a_publisher() {
        let both = [Accepted(7), Accepted(8), HandshakeSucceeded];
        assert_eq!(after(&both), 1);
        assert_eq!(
            after(&[&both[..], &[HandshakeFailed, Closed(7)]].concat()),
            1
        );
        assert_eq!(after(&[&both[..], &[Closed(8)]].concat()), 0);
        // In the opposite order, the handshake is attributed to the wrong connection (7) until that
        // connection is closed.
        let other = [
            Accepted(8),
            Accepted(7),
            HandshakeSucceeded,
            HandshakeFailed,
            Closed(7),
        ];
        assert_eq!(after(&other), 1);
        assert_eq!(after(&[&other[..], &[Closed(8)]].concat()), 0);
    }
}
