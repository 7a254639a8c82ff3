//! One stream's subscription: its SUB socket, which connects to the engine or is bound for it, and the monitor that
//! reports its connections.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use zmq::SocketEvent;

use super::connection::{LinkFailure, ReconnectTracker};
use super::peers::{MonitorEvent, PublisherTracker};
use crate::ingest::limits::MAX_FRAME_BYTES;
use crate::ingest::replay::receive;
use crate::ingest::resolver::ResolvedEndpoint;
use crate::ingest::supervisor::catch_panic;
use crate::net::Endpoint;
use crate::net::HostPort;

/// Capacity of the receive queue for each publisher, in messages. It is small because the byte budget does not include
/// it. More messages wait in the engine's own queue (100,000 in vLLM and SGLang).
const RECEIVE_HIGH_WATER_MARK: i32 = 256;
/// Shortest and longest pause between attempts to connect, in milliseconds.
const RECONNECT_MS: (i32, i32) = (100, 5_000);
/// TCP keep-alive: idle seconds before the first probe, seconds between probes, and number of probes. A vanished node
/// is detected within a minute.
const KEEPALIVE_S: (i32, i32, i32) = (30, 10, 3);
/// Longest wait for a bound port to be released, which normally takes one thread switch.
const UNBIND_TIMEOUT: Duration = Duration::from_secs(1);

/// A subscription.
pub(in crate::ingest) struct EngineLink {
    subscription: zmq::Socket,
    monitor: zmq::Socket,
    /// Address that the monitor reads from.
    monitor_address: String,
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
    /// `link_id` makes the monitor's address unique in the context.
    ///
    /// # Errors
    /// If the endpoint is invalid or cannot be bound, or the context has no sockets left.
    pub(in crate::ingest) fn open(
        context: &zmq::Context,
        endpoint: &Endpoint,
        topic: &str,
        name: u64,
    ) -> zmq::Result<Self> {
        let subscription = subscription(context, topic)?;
        let address = format!("inproc://link-{name}");
        subscription.monitor(&address, monitor_mask(endpoint.binds()))?;
        let monitor = context.socket(zmq::PAIR)?;
        monitor.set_linger(0)?;
        monitor.connect(&address)?;
        let resolved = endpoint.dns_address().map(ResolvedEndpoint::new);
        let mut link = Self {
            subscription,
            monitor,
            monitor_address: address,
            peers: PublisherTracker::default(),
            connection: ReconnectTracker::default(),
            bound: None,
            target: None,
            resolved,
        };
        if endpoint.binds() {
            link.subscription.bind(&endpoint.address())?;
            link.bound = link.subscription.get_last_endpoint()?.ok();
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
            let _ = self.subscription.disconnect(&before);
        }
        self.subscription.connect(target)
    }

    /// Reconnects if libzmq has given up or waits in vain. Returns the reason if it was not reported yet.
    pub(super) fn reconnect_if_due(&mut self, now_ms: u64) -> zmq::Result<Option<LinkFailure>> {
        let Some(target) = self.target.clone().filter(|_| self.connection.is_due(now_ms)) else {
            return Ok(None);
        };
        // Reconnecting would discard unread messages of the previous connection.
        if self.subscription.get_events()?.contains(zmq::POLLIN) {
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

    pub(super) fn poll_items(&self) -> [zmq::PollItem<'_>; 2] {
        [self.monitor.as_poll_item(zmq::POLLIN), self.subscription.as_poll_item(zmq::POLLIN)]
    }

    /// Returns the next change of the connected publishers, or the next connection failure, without blocking.
    pub(super) fn next_event(&mut self, now_ms: u64) -> zmq::Result<Option<LinkEvent>> {
        while let Some((event, value)) = self.next_monitor_event()? {
            let failure = self.connection.on_event(event, value, now_ms);
            let change = match event {
                SocketEvent::CONNECTED => MonitorEvent::Connected(value),
                SocketEvent::CONNECT_RETRIED => MonitorEvent::Connecting,
                SocketEvent::ACCEPTED => MonitorEvent::Accepted(value),
                // The handshake counts, not the TCP connection: a proxy accepts connections even if the engine is down.
                SocketEvent::HANDSHAKE_SUCCEEDED => MonitorEvent::HandshakeSucceeded,
                SocketEvent::DISCONNECTED => MonitorEvent::Closed(value),
                SocketEvent::CLOSED => continue, // a listener was closed
                _ => MonitorEvent::HandshakeFailed,
            };
            let before = self.peers.publishers();
            self.peers.on_event(change);
            let publishers = self.peers.publishers();
            match (publishers.cmp(&before), failure) {
                (std::cmp::Ordering::Greater, _) => return Ok(Some(LinkEvent::Joined { publishers })),
                (std::cmp::Ordering::Less, _) => return Ok(Some(LinkEvent::Left { publishers })),
                (std::cmp::Ordering::Equal, Some(failure)) => return Ok(Some(LinkEvent::Failed(failure))),
                (std::cmp::Ordering::Equal, None) => {}
            }
        }
        Ok(None)
    }

    /// Returns the monitor's next event, with its descriptor or error number.
    fn next_monitor_event(&self) -> zmq::Result<Option<(SocketEvent, u32)>> {
        while let Some(frames) = receive(&self.monitor)? {
            let Some((number, value)) = frames.first().and_then(|frame| frame.split_first_chunk::<2>())
            else {
                continue;
            };
            let Some(value) = value.first_chunk::<4>() else {
                continue;
            };
            let event = SocketEvent::from_raw(u16::from_ne_bytes(*number));
            return Ok(Some((event, u32::from_ne_bytes(*value))));
        }
        Ok(None)
    }

    /// Returns the next message without blocking.
    pub(super) fn next_message(&self) -> zmq::Result<LiveMessage> {
        let Some(frames) = receive(&self.subscription)? else {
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

    /// Stops the monitor while its reader still exists. Otherwise, if an engine disconnects while its subscription is
    /// being closed, ZeroMQ's I/O thread waits forever for a reader and blocks all other engines of the context.
    fn stop_monitor(&self) -> zmq::Result<()> {
        // Read the pending events first: they could block an event that is being sent at this moment.
        while self.next_monitor_event()?.is_some() {}
        // Replace the monitor by one without events.
        self.subscription.monitor(&self.monitor_address, 0)
    }

    /// Releases the port and waits for it. ZeroMQ closes a listener asynchronously, but the port must be free when the
    /// worker is registered again.
    fn unbind(&self, bound: &str) -> zmq::Result<()> {
        self.subscription.unbind(bound)?;
        let end = Instant::now() + UNBIND_TIMEOUT;
        loop {
            let left = end.saturating_duration_since(Instant::now());
            if left.is_zero()
                || self.monitor.poll(zmq::POLLIN, i64::try_from(left.as_millis()).unwrap_or(0))? == 0
            {
                return Ok(());
            }
            while let Some((event, _)) = self.next_monitor_event()? {
                if event == SocketEvent::CLOSED {
                    return Ok(());
                }
            }
        }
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
        if let Err(error) = catch_panic(|| self.stop_monitor()).and_then(|ended| Ok(ended?)) {
            tracing::debug!(%error, at = self.monitor_address, "cannot stop the socket monitor");
        }
    }
}

fn subscription(context: &zmq::Context, topic: &str) -> zmq::Result<zmq::Socket> {
    let subscription = context.socket(zmq::SUB)?;
    subscription.set_linger(0)?;
    subscription.set_ipv6(true)?;
    subscription.set_rcvhwm(RECEIVE_HIGH_WATER_MARK)?;
    subscription.set_maxmsgsize(MAX_FRAME_BYTES)?;
    subscription.set_reconnect_ivl(RECONNECT_MS.0)?;
    subscription.set_reconnect_ivl_max(RECONNECT_MS.1)?;
    subscription.set_tcp_keepalive(1)?;
    subscription.set_tcp_keepalive_idle(KEEPALIVE_S.0)?;
    subscription.set_tcp_keepalive_intvl(KEEPALIVE_S.1)?;
    subscription.set_tcp_keepalive_cnt(KEEPALIVE_S.2)?;
    subscription.set_subscribe(topic.as_bytes())?;
    Ok(subscription)
}

/// Returns the events that [`EngineLink::next_event`] handles, and the one that [`EngineLink::unbind`] waits for.
fn monitor_mask(binds: bool) -> i32 {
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
    events.iter().fold(0, |all, event| all | i32::from(event.to_raw()))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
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
            link.monitor.poll(zmq::POLLIN, 50).unwrap();
            if matches!(link.next_event(0).unwrap(), Some(LinkEvent::Joined { .. })) {
                return true;
            }
        }
        false
    }

    /// Regression test for a bug found by the soak test: after many engines had come and gone, a node received no
    /// events any more.
    #[test]
    fn closing_engine_and_link_together_does_not_block_others() {
        let context = zmq::Context::new();
        for name in 0..200 {
            let (theirs, socket, endpoint) = publisher();
            let mut link = EngineLink::open(&context, &endpoint, "", name).unwrap();
            assert!(joins(&mut link), "round {name}: the I/O thread is blocked");
            let gone = std::thread::spawn(move || drop((socket, theirs)));
            // Vary whether the engine or the link is closed first.
            std::thread::sleep(Duration::from_micros(name * 7 % 300));
            drop(link);
            gone.join().unwrap();
        }
    }
}
