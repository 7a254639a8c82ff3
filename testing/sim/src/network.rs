//! Simulated network between nodes. Each message has its own delay, so messages can be reordered.
//! Requests and replies can be lost, requests can be duplicated, and links can be cut in one
//! direction or both.

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use kvindex_core::replication::{NodeAddress, Transport, TransportError};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};
use xxhash_rust::xxh3::xxh3_64;

use crate::node::Running;
use crate::process::ProcessRun;
use crate::rng::{Latency, Rng};
use crate::trace::Trace;

/// Properties of the link from one node to another.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Link {
    /// Delay of a message.
    pub delay: Latency,
    /// Message loss in ‰.
    pub lost: u32,
    /// Duplicated shard requests in ‰.
    pub duplicated: u32,
    /// True if no message arrives.
    pub cut: bool,
}

/// First byte of node messages, which are all messages that do not belong to a shard.
const NODE_MESSAGE: u8 = 0;

/// Returns the address of a node.
#[must_use]
pub(crate) fn address(node: u64) -> NodeAddress {
    NodeAddress {
        peer: format!("node-{node}:1"),
        public: format!("node-{node}:2"),
    }
}

/// Returns the number of the node at an address.
#[must_use]
pub(crate) fn node_at(address: &str) -> u64 {
    address
        .trim_start_matches("node-")
        .split(':')
        .next()
        .and_then(|text| text.parse().ok())
        .unwrap_or(0)
}

/// All links and running processes.
#[derive(Debug)]
pub(crate) struct Network {
    usual: Mutex<Link>,
    links: Mutex<BTreeMap<(u64, u64), Link>>,
    processes: Mutex<BTreeMap<u64, Arc<Running>>>,
    rng: Mutex<Rng>,
    trace: Arc<Trace>,
}

/// Outcome of one message.
pub(crate) enum Delivery<T> {
    Reply(T),
    NoProcess,
    Lost,
}

impl Network {
    /// Creates a network. `usual` describes links that were not changed.
    #[must_use]
    pub(crate) fn new(usual: Link, rng: Rng, trace: Arc<Trace>) -> Arc<Self> {
        let links = Mutex::default();
        let processes = Mutex::default();
        let usual = Mutex::new(usual);
        Arc::new(Self {
            usual,
            links,
            processes,
            rng: Mutex::new(rng),
            trace,
        })
    }

    /// Adds a running process; it receives requests from now on.
    pub(crate) fn join(&self, running: &Arc<Running>) {
        self.processes
            .lock()
            .insert(running.process.node, Arc::clone(running));
    }

    /// Removes the process of a node.
    pub(crate) fn leave(&self, node: u64) {
        self.processes.lock().remove(&node);
    }

    /// Returns the running process of a node.
    pub(crate) fn running(&self, node: u64) -> Option<Arc<Running>> {
        self.processes.lock().get(&node).cloned()
    }

    /// Returns all running processes, ordered by node.
    pub(crate) fn all_running(&self) -> Vec<Arc<Running>> {
        self.processes.lock().values().cloned().collect()
    }

    /// Changes the link from one node to another.
    pub(crate) fn change(&self, from: u64, to: u64, change: impl FnOnce(&mut Link)) {
        let usual = *self.usual.lock();
        change(self.links.lock().entry((from, to)).or_insert(usual));
    }

    /// Restores all links to a state without cuts, delays and losses.
    pub(crate) fn heal(&self) {
        let mut usual = self.usual.lock();
        usual.lost = 0;
        usual.duplicated = 0;
        self.links.lock().clear();
    }

    fn link(&self, from: u64, to: u64) -> Link {
        let usual = *self.usual.lock();
        self.links.lock().get(&(from, to)).copied().unwrap_or(usual)
    }

    fn delay(&self, link: Link) -> Duration {
        link.delay.draw(&mut self.rng.lock())
    }

    /// Returns the delay of a message sent now, or `None` if it is lost.
    fn draw(&self, from: u64, to: u64) -> Option<Duration> {
        let link = self.link(from, to);
        let delay = self.delay(link);
        let lost = self.rng.lock().permille(link.lost);
        (!link.cut && !lost).then_some(delay)
    }

    fn draw_duplicate(&self, from: u64, to: u64) -> bool {
        let link = self.link(from, to);
        self.rng.lock().permille(link.duplicated)
    }

    async fn deliver(self: Arc<Self>, from: u64, to: u64, request: Bytes) -> Delivery<Bytes> {
        let trace = Arc::clone(&self.trace);
        let handle = move |running: Arc<Running>| async move {
            trace.log_numbers(
                "receives",
                to,
                [from, request.len() as u64, xxh3_64(&request)],
            );
            running.handle(request).await
        };
        self.exchange(from, to, handle).await
    }

    /// Takes a request over the link from one node's machine to another node, runs `handle` in that
    /// node's process, and takes the reply back.
    pub(crate) async fn exchange<
        T: Send + 'static,
        Handling: Future<Output = T> + Send + 'static,
    >(
        &self,
        from: u64,
        to: u64,
        handle: impl FnOnce(Arc<Running>) -> Handling,
    ) -> Delivery<T> {
        let Some(delay) = self.draw(from, to) else {
            return Delivery::Lost;
        };
        sleep(delay).await;
        let Some(running) = self.running(to) else {
            return Delivery::NoProcess;
        };
        running.process.pause.wait().await;
        if self.link(from, to).cut || running.process.is_killed() {
            return Delivery::Lost;
        }
        let handled = running.process.spawn(handle(Arc::clone(&running)));
        let Ok(answer) = handled.await else {
            return Delivery::Lost;
        };
        running.process.pause.wait().await;
        if running.process.is_killed() {
            return Delivery::Lost;
        }
        let Some(delay) = self.draw(to, from) else {
            return Delivery::Lost;
        };
        sleep(delay).await;
        if self.link(to, from).cut {
            Delivery::Lost
        } else {
            Delivery::Reply(answer)
        }
    }
}

/// The network as seen by one process.
#[derive(Debug)]
pub(crate) struct SimTransport {
    /// The network.
    pub network: Arc<Network>,
    /// The process that sends.
    pub process: Arc<ProcessRun>,
}

impl Transport for SimTransport {
    fn call<'a>(
        &'a self,
        address: &'a str,
        request: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<Bytes, TransportError>> {
        let deadline = Instant::now() + timeout;
        let unreachable = |reason: &str| TransportError::Unreachable {
            address: address.into(),
            reason: reason.into(),
        };
        async move {
            self.process.pause.wait().await;
            if self.process.is_killed() {
                return Err(unreachable("this process was killed"));
            }
            let from = self.process.node;
            let to = node_at(address);
            self.network.trace.log_numbers(
                "sends",
                from,
                [to, request.len() as u64, xxh3_64(&request)],
            );
            // Shard messages tolerate duplicates. Node messages rely on a connection, which does
            // not duplicate.
            let is_shard_message = request.first() != Some(&NODE_MESSAGE);
            if is_shard_message && self.network.draw_duplicate(from, to) {
                tokio::spawn(Arc::clone(&self.network).deliver(from, to, request.clone()));
            }
            let (sender, receiver) = oneshot::channel();
            let delivered = Arc::clone(&self.network).deliver(from, to, request);
            tokio::spawn(async move { drop(sender.send(delivered.await)) });
            let delivery = timeout_at(deadline, receiver).await;
            self.process.pause.wait().await;
            match delivery {
                Ok(Ok(Delivery::Reply(answer))) => return Ok(answer),
                Ok(Ok(Delivery::NoProcess)) => {
                    return Err(TransportError::NotSent {
                        address: address.into(),
                        reason: "no process is running at this address".into(),
                    });
                }
                Ok(Ok(Delivery::Lost) | Err(_)) => sleep_until(deadline).await,
                Err(_) => {}
            }
            Err(TransportError::Timeout {
                address: address.into(),
                after: timeout,
            })
        }
        .boxed()
    }
}
