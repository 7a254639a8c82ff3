//! An in-process network whose nodes can be disconnected from each other, in either direction.

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use kvindex_core::replication::{Replica, Transport, TransportError};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

#[derive(Debug, Default)]
pub(crate) struct Wires {
    replicas: Mutex<BTreeMap<String, Weak<Replica>>>,
    cut: Mutex<BTreeSet<(String, String)>>,
    max_request_bytes: Mutex<Option<usize>>,
    /// Number of requests changed since [`Self::claim_quorum`].
    claimed_quorums: Mutex<Option<usize>>,
}

impl Wires {
    pub(crate) fn join(&self, address: &str, replica: &Arc<Replica>) {
        self.replicas
            .lock()
            .insert(address.into(), Arc::downgrade(replica));
    }

    pub(crate) fn leave(&self, address: &str) {
        self.replicas.lock().remove(address);
    }

    /// Disconnects the node from `others`, in both directions.
    pub(crate) fn isolate(&self, address: &str, others: &[&str]) {
        let mut cut = self.cut.lock();
        for other in others {
            cut.insert((address.into(), (*other).into()));
            cut.insert(((*other).into(), address.into()));
        }
    }

    /// Drops larger requests on all connections.
    pub(crate) fn drop_requests_above(&self, bytes: usize) {
        *self.max_request_bytes.lock() = Some(bytes);
    }

    /// Makes every append request say that its leader has a quorum.
    pub(crate) fn claim_quorum(&self) {
        *self.claimed_quorums.lock() = Some(0);
    }

    pub(crate) fn claimed_quorums(&self) -> usize {
        self.claimed_quorums.lock().unwrap_or(0)
    }

    /// Returns a request as it arrives.
    fn deliver(&self, request: &[u8]) -> Vec<u8> {
        const FIELD: &[u8] = b"has_quorum";
        const MSGPACK_TRUE: u8 = 0xc3;
        let mut request = request.to_vec();
        if let Some(count) = &mut *self.claimed_quorums.lock()
            && let Some(at) = request.windows(FIELD.len()).position(|name| name == FIELD)
        {
            request[at + FIELD.len()] = MSGPACK_TRUE;
            *count += 1;
        }
        request
    }

    pub(crate) fn heal(&self) {
        *self.claimed_quorums.lock() = None;
        *self.max_request_bytes.lock() = None;
        self.cut.lock().clear();
    }

    fn find(&self, from: &str, to: &str) -> Option<Arc<Replica>> {
        let cut = self.cut.lock().contains(&(from.into(), to.into()));
        let replica = self.replicas.lock().get(to).and_then(Weak::upgrade);
        replica.filter(|_| !cut)
    }
}

#[derive(Debug)]
pub(crate) struct Wire {
    pub(crate) wires: Arc<Wires>,
    pub(crate) own: String,
}

impl Transport for Wire {
    fn call<'a>(
        &'a self,
        address: &'a str,
        request: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<Bytes, TransportError>> {
        let late = TransportError::Timeout {
            address: address.into(),
            after: timeout,
        };
        async move {
            let unreachable = || TransportError::Unreachable {
                address: address.into(),
                reason: "no such node".into(),
            };
            let max_bytes = *self.wires.max_request_bytes.lock();
            if max_bytes.is_some_and(|max| request.len() > max) {
                tokio::time::sleep(timeout).await;
                return Err(late);
            }
            let replica = self
                .wires
                .find(&self.own, address)
                .ok_or_else(unreachable)?;
            let request = self.wires.deliver(&request);
            let answer = tokio::time::timeout(timeout, replica.internal().handle(&request))
                .await
                .map_err(|_| late)?;
            // The connection may have been cut before the reply.
            self.wires
                .find(address, &self.own)
                .ok_or_else(unreachable)?;
            Ok(answer)
        }
        .boxed()
    }
}
