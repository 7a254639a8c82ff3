//! One stream's subscription: its SUB socket, which connects to the engine or is bound for it, and the monitor that
//! reports its connections.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kvindex_core::StreamId;
use zmq::SocketEvent;

use super::connection::{LinkFailure, ReconnectTracker};
use super::peers::{MonitorEvent, PublisherTracker};
use crate::ingest::limits::MAX_FRAME_BYTES;
use crate::ingest::resolver::ResolvedEndpoint;
use crate::ingest::supervisor::catch_panic;
use crate::ingest::watchdog::{MeteredContext, MeteredSocket};
use kvindex_net::Endpoint;
use kvindex_net::HostPort;

/// Capacity of the receive queue for each publisher, in messages. It is small so that a burst fits into the byte budget:
/// 512 MiB hold batches of 50 KB on 1,000 streams. More messages wait in the kernel and in the engine's own queue
/// (100,000 in vLLM and SGLang).
const RECEIVE_HIGH_WATER_MARK: i32 = 8;
/// Shortest and longest pause between attempts to connect, in milliseconds.
const RECONNECT_MS: (i32, i32) = (100, 5_000);
/// TCP keep-alive: idle seconds before the first probe, seconds between probes, and number of probes. A vanished node
/// is detected within a minute.
const KEEPALIVE_S: (i32, i32, i32) = (30, 10, 3);
/// Longest wait for a bound port to be released, which normally takes one thread switch.
const UNBIND_TIMEOUT: Duration = Duration::from_secs(1);

/// A subscription.
pub(in crate::ingest) struct EngineLink {
    subscription: Arc<MeteredSocket>,
    peers: PublisherTracker,
    connection: ReconnectTracker,
    /// Bound address in ZeroMQ's form.
    bound: Option<String>,
    /// Address that the subscription connects to, in ZeroMQ's form. `None` if it is bound, or until the engine's host
    /// name is resolved.
    target: Option<String>,
    /// Resolved address of the engine, if its host is a name.
    resolved: Option<ResolvedEndpoint>,
}

/// A change of the subscription's connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LinkEvent {
    /// A publisher connected. `publishers` is the new number.
    Joined { publishers: usize },
    /// A publisher disconnected. `publishers` is the new number.
    Left { publishers: usize },
    /// A connection failed. Reported again only if the reason changes, or after a stable connection.
    Failed(LinkFailure),
}

/// A received message. The topic is not kept.
pub(super) enum LiveMessage {
    Batch {
        seq: u64,
        payload: zmq::Message,
    },
    /// An invalid message, with its number of frames.
    Malformed(usize),
    WouldBlock,
}

impl EngineLink {
    /// Subscribes to `topic` at `endpoint`, by binding it, or by connecting to it as soon as its address is known.
    ///
    /// # Errors
    /// If the endpoint is invalid or cannot be bound, or the context has no sockets left.
    pub(in crate::ingest) fn open(
        context: &MeteredContext,
        stream: &StreamId,
        endpoint: &Endpoint,
        topic: &str,
    ) -> zmq::Result<Self> {
        let label = format!("subscription of {stream}");
        let subscription = context.socket(zmq::SUB, label, &monitor_events(endpoint.binds()))?;
        configure(&subscription.lock(), topic)?;
        let resolved = endpoint.dns_address().map(ResolvedEndpoint::new);
        let mut link = Self {
            subscription,
            peers: PublisherTracker::default(),
            connection: ReconnectTracker::default(),
            bound: None,
            target: None,
            resolved,
        };
        if endpoint.binds() {
            link.subscription.lock().bind(&endpoint.address())?;
            link.bound = link.subscription.lock().get_last_endpoint()?.ok();
        } else if link.resolved.is_none() {
            link.connect(&endpoint.address())?;
        }
        Ok(link)
    }

    /// Returns true if kvindex binds the endpoint and the engine connects to it.
    pub(in crate::ingest) fn binds(&self) -> bool {
        self.bound.is_some()
    }

    /// Returns the engine's host name if a lookup is due.
    pub(super) fn due_lookup(&mut self, now_ms: u64) -> Option<HostPort> {
        let connected = self.peers.publishers() > 0;
        self.resolved.as_mut()?.due_lookup(connected, now_ms)
    }

    /// Connects to the engine's resolved address, and disconnects from the previous one.
    pub(super) fn set_resolved(&mut self, address: Option<SocketAddr>) -> zmq::Result<()> {
        match self.resolved.as_mut().and_then(|resolved| resolved.set_resolved(address)) {
            Some(address) => self.connect(&format!("tcp://{address}")),
            None => Ok(()),
        }
    }

    /// Connects to `target`, and disconnects from the previous target.
    fn connect(&mut self, target: &str) -> zmq::Result<()> {
        if let Some(before) = self.target.replace(target.to_owned()) {
            // libzmq may have dropped it already.
            let _ = self.subscription.lock().disconnect(&before);
        }
        self.subscription.lock().connect(target)
    }

    /// Reconnects if libzmq has given up or waits in vain. Returns the reason if it was not reported yet.
    pub(super) fn reconnect_if_due(&mut self, now_ms: u64) -> zmq::Result<Option<LinkFailure>> {
        let Some(target) = self.target.clone().filter(|_| self.connection.is_due(now_ms)) else {
            return Ok(None);
        };
        // Reconnecting would discard unread messages of the previous connection.
        if self.subscription.lock().get_events()?.contains(zmq::POLLIN) {
            return Ok(None);
        }
        self.connect(&target)?;
        Ok(self.connection.reconnecting())
    }

    /// Returns the replay endpoint in ZeroMQ's form. If it has the publisher's host name, the publisher's resolved
    /// address is used.
    pub(super) fn replay_address(&self, endpoint: &str) -> String {
        let named = Endpoint::parse_replay(endpoint).ok().and_then(|endpoint| endpoint.dns_address());
        let same_host = self
            .resolved
            .as_ref()
            .zip(named)
            .and_then(|(resolved, named)| resolved.same_host_address(&named));
        same_host.map_or_else(|| endpoint.to_owned(), |address| format!("tcp://{address}"))
    }

    pub(super) fn socket(&self) -> &MeteredSocket {
        &self.subscription
    }

    /// Returns the changes of the connected publishers and the connection failures since the last call.
    pub(super) fn take_events(&mut self, now_ms: u64) -> zmq::Result<Vec<LinkEvent>> {
        let events = self.subscription.take_events()?.into_iter();
        Ok(events.filter_map(|(event, value)| self.on_event(event, value, now_ms)).collect())
    }

    fn on_event(&mut self, event: SocketEvent, value: u32, now_ms: u64) -> Option<LinkEvent> {
        let failure = self.connection.on_event(event, value, now_ms);
        let change = match event {
            SocketEvent::CONNECTED => MonitorEvent::Connected(value),
            SocketEvent::CONNECT_RETRIED => MonitorEvent::Connecting,
            SocketEvent::ACCEPTED => MonitorEvent::Accepted(value),
            // The handshake counts, not the TCP connection: a proxy accepts connections even if the engine is down.
            SocketEvent::HANDSHAKE_SUCCEEDED => MonitorEvent::HandshakeSucceeded,
            SocketEvent::DISCONNECTED => MonitorEvent::Closed(value),
            SocketEvent::CLOSED => return None, // a listener was closed
            _ => MonitorEvent::HandshakeFailed,
        };
        let before = self.peers.publishers();
        self.peers.on_event(change);
        let publishers = self.peers.publishers();
        match publishers.cmp(&before) {
            std::cmp::Ordering::Greater => Some(LinkEvent::Joined { publishers }),
            std::cmp::Ordering::Less => Some(LinkEvent::Left { publishers }),
            std::cmp::Ordering::Equal => failure.map(LinkEvent::Failed),
        }
    }

    /// Returns the next message without blocking.
    pub(super) fn next_message(&self) -> zmq::Result<LiveMessage> {
        let Some(frames) = self.subscription.receive()? else {
            return Ok(LiveMessage::WouldBlock);
        };
        let count = frames.len();
        let Ok([_, seq, payload]) = <[zmq::Message; 3]>::try_from(frames) else {
            return Ok(LiveMessage::Malformed(count));
        };
        Ok(match <[u8; 8]>::try_from(&*seq).map(u64::from_be_bytes) {
            Ok(seq) if seq != u64::MAX => LiveMessage::Batch { seq, payload },
            _ => LiveMessage::Malformed(count),
        })
    }

    /// Releases the port and waits for it. ZeroMQ closes a listener asynchronously, but the port must be free when the
    /// worker is registered again.
    fn unbind(&self, bound: &str) -> zmq::Result<()> {
        self.subscription.lock().unbind(bound)?;
        let end = Instant::now() + UNBIND_TIMEOUT;
        while Instant::now() < end
            && !self.subscription.take_events()?.iter().any(|(event, _)| *event == SocketEvent::CLOSED)
        {
            // With a short timeout, because the watchdog may read the event first.
            zmq::poll(&mut [self.subscription.monitor_poll_item()], 10)?;
        }
        Ok(())
    }
}

impl Drop for EngineLink {
    /// Catches panics, which would end the thread and all its other streams.
    fn drop(&mut self) {
        if let Some(bound) = self.bound.take()
            && let Err(error) = catch_panic(|| self.unbind(&bound)).and_then(|unbound| Ok(unbound?))
        {
            tracing::debug!(bound, %error, "cannot confirm that the port is released");
        }
    }
}

fn configure(subscription: &zmq::Socket, topic: &str) -> zmq::Result<()> {
    subscription.set_ipv6(true)?;
    subscription.set_rcvhwm(RECEIVE_HIGH_WATER_MARK)?;
    subscription.set_maxmsgsize(MAX_FRAME_BYTES)?;
    subscription.set_reconnect_ivl(RECONNECT_MS.0)?;
    subscription.set_reconnect_ivl_max(RECONNECT_MS.1)?;
    subscription.set_tcp_keepalive(1)?;
    subscription.set_tcp_keepalive_idle(KEEPALIVE_S.0)?;
    subscription.set_tcp_keepalive_intvl(KEEPALIVE_S.1)?;
    subscription.set_tcp_keepalive_cnt(KEEPALIVE_S.2)?;
    subscription.set_subscribe(topic.as_bytes())
}

/// Returns the events that [`EngineLink::on_event`] handles, and the one that [`EngineLink::unbind`] waits for.
fn monitor_events(binds: bool) -> Vec<SocketEvent> {
    let mut events = vec![
        SocketEvent::CONNECTED,
        SocketEvent::CONNECT_RETRIED,
        SocketEvent::ACCEPTED,
        SocketEvent::HANDSHAKE_SUCCEEDED,
        SocketEvent::HANDSHAKE_FAILED_NO_DETAIL,
        SocketEvent::HANDSHAKE_FAILED_PROTOCOL,
        SocketEvent::HANDSHAKE_FAILED_AUTH,
        SocketEvent::DISCONNECTED,
    ];
    if binds {
        events.push(SocketEvent::CLOSED);
    }
    events
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use kvindex_core::{DpRank, WorkerId};

    use super::*;

    const PATIENCE: Duration = Duration::from_secs(60);

    /// Returns a publisher with a context of its own, and its endpoint. Dropping the context closes its connections at
    /// once.
    fn publisher() -> (zmq::Context, zmq::Socket, Endpoint) {
        let context = zmq::Context::new();
        let socket = context.socket(zmq::PUB).unwrap();
        socket.set_linger(0).unwrap();
        socket.bind("tcp://127.0.0.1:*").unwrap();
        let endpoint = Endpoint::parse(&socket.get_last_endpoint().unwrap().unwrap()).unwrap();
        (context, socket, endpoint)
    }

    fn joins(link: &mut EngineLink) -> bool {
        let end = Instant::now() + PATIENCE;
        while Instant::now() < end {
            zmq::poll(&mut [link.socket().monitor_poll_item()], 50).unwrap();
            if link.take_events(0).unwrap().contains(&LinkEvent::Joined { publishers: 1 }) {
                return true;
            }
        }
        false
    }

    /// Regression test for a bug found by the soak test: after many engines had come and gone, a node received no
    /// events any more.
    #[test]
    fn closing_engine_and_link_together_does_not_block_others() {
        let context = MeteredContext::for_test().unwrap();
        let stream = StreamId { worker: WorkerId::new("w").unwrap(), dp_rank: DpRank(0) };
        for name in 0..200 {
            let (theirs, socket, endpoint) = publisher();
            let mut link = EngineLink::open(&context, &stream, &endpoint, "").unwrap();
            assert!(joins(&mut link), "round {name}: the I/O thread is blocked");
            let gone = std::thread::spawn(move || drop((socket, theirs)));
            // Vary whether the engine or the link is closed first.
            std::thread::sleep(Duration::from_micros(name * 7 % 300));
            drop(link);
            gone.join().unwrap();
        }
    }
}
