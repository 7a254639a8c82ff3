//! Metrics of listeners, certificates and the network paths to peer nodes. Series are labelled by
//! listener, by result, or by the peer to which this node has a link.

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use std::time::{SystemTime, UNIX_EPOCH};
use strum::VariantArray;

use crate::path::PathState;
use crate::refused_files::RefusedFiles;

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ListenerLabels {
    listener: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ReloadLabels {
    listener: &'static str,
    result: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct PeerLabels {
    peer: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct TransitionLabels {
    peer: String,
    from: &'static str,
    to: &'static str,
}

/// Network metrics. Clones share their values.
#[derive(Debug, Clone, Default)]
pub struct NetMetrics {
    connections: Family<ListenerLabels, Gauge>,
    refused: Family<ListenerLabels, Counter>,
    evicted: Family<ListenerLabels, Counter>,
    accept_failures: Family<ListenerLabels, Counter>,
    expiry: Family<ListenerLabels, Gauge>,
    lifetime: Family<ListenerLabels, Gauge>,
    reloads: Family<ReloadLabels, Counter>,
    refused_files: RefusedFiles,
    paths: Family<PeerLabels, Gauge>,
    transitions: Family<TransitionLabels, Counter>,
}

impl NetMetrics {
    /// Registers the metrics.
    pub fn register(&self, registry: &mut Registry) {
        registry.register(
            "connections",
            "Open connections by listener",
            self.connections.clone(),
        );
        registry.register(
            "connections_refused",
            "Connections closed unread, because too many were open",
            self.refused.clone(),
        );
        registry.register(
            "connections_evicted",
            "Connections closed in favour of a new one, because too many were open",
            self.evicted.clone(),
        );
        registry.register(
            "accept_failures",
            "Failed attempts to accept a connection, for example for lack of file descriptors",
            self.accept_failures.clone(),
        );
        self.register_certificates(registry);
        registry.register(
            "degrade_state_current",
            "State of the path to a peer: 0 normal, 1 limited, 2 blocked",
            self.paths.clone(),
        );
        registry.register(
            "degrade_state_transitions",
            "State changes of the path to a peer",
            self.transitions.clone(),
        );
    }

    /// Registers only the metrics of certificates.
    pub fn register_certificates(&self, registry: &mut Registry) {
        registry.register(
            "tls_certificate_expiry_seconds",
            "Expiry of the certificate in use, in seconds since 1970",
            self.expiry.clone(),
        );
        registry.register(
            "tls_certificate_lifetime_seconds",
            "Length of the validity period of the certificate in use",
            self.lifetime.clone(),
        );
        registry.register(
            "tls_reloads",
            "New certificates, by result: taken or refused",
            self.reloads.clone(),
        );
        self.refused_files.register(registry);
    }

    /// Returns the refused certificates. A process adds the other files that it reloads.
    #[must_use]
    pub fn refused_files(&self) -> &RefusedFiles {
        &self.refused_files
    }

    /// Returns the listeners, `public` and `peer`, whose certificate in use has expired at `now`.
    #[must_use]
    pub fn expired_certificates(&self, now: SystemTime) -> Vec<&'static str> {
        let seconds = now.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        let has_expired = |listener: &&'static str| {
            let expiry = self.expiry.get(&ListenerLabels { listener });
            expiry.is_some_and(|expiry| expiry.get() < seconds.cast_signed())
        };
        ["public", "peer"].into_iter().filter(has_expired).collect()
    }

    pub(super) fn opened(&self, listener: &'static str) {
        self.connections
            .get_or_create(&ListenerLabels { listener })
            .inc();
    }

    pub(super) fn closed(&self, listener: &'static str) {
        self.connections
            .get_or_create(&ListenerLabels { listener })
            .dec();
    }

    pub(super) fn refused(&self, listener: &'static str) {
        self.refused
            .get_or_create(&ListenerLabels { listener })
            .inc();
    }

    pub(super) fn evicted(&self, listener: &'static str) {
        self.evicted
            .get_or_create(&ListenerLabels { listener })
            .inc();
    }

    pub(super) fn accept_failed(&self, listener: &'static str) {
        self.accept_failures
            .get_or_create(&ListenerLabels { listener })
            .inc();
    }

    pub(super) fn set_certificate_validity(
        &self,
        listener: &'static str,
        seconds: std::ops::Range<i64>,
    ) {
        let labels = ListenerLabels { listener };
        self.expiry.get_or_create(&labels).set(seconds.end);
        self.lifetime
            .get_or_create(&labels)
            .set(seconds.end.saturating_sub(seconds.start));
    }

    pub(super) fn reload_taken(&self, listener: &'static str) {
        self.count_reload(listener, "taken");
    }

    pub(super) fn reload_refused(&self, listener: &'static str) {
        self.count_reload(listener, "refused");
    }

    fn count_reload(&self, listener: &'static str, result: &'static str) {
        self.reloads
            .get_or_create(&ReloadLabels { listener, result })
            .inc();
    }

    /// Returns the numbers of accepted and rejected certificate reloads.
    #[cfg(test)]
    pub(super) fn reloads(&self, listener: &'static str) -> [u64; 2] {
        ["taken", "refused"].map(|result| {
            self.reloads
                .get_or_create(&ReloadLabels { listener, result })
                .get()
        })
    }

    /// Adds a peer to which a link was opened.
    pub fn add_path(&self, peer: &str) {
        self.paths
            .get_or_create(&PeerLabels {
                peer: peer.to_owned(),
            })
            .set(0);
    }

    /// Records that the path to a peer has changed its state.
    pub fn record_path_transition(&self, peer: &str, from: PathState, to: PathState) {
        self.paths
            .get_or_create(&PeerLabels {
                peer: peer.to_owned(),
            })
            .set(to as i64);
        let labels = TransitionLabels {
            peer: peer.to_owned(),
            from: from.name(),
            to: to.name(),
        };
        self.transitions.get_or_create(&labels).inc();
    }

    /// Removes a peer whose link was dropped, so that old addresses do not accumulate.
    pub fn remove_path(&self, peer: &str) {
        self.paths.remove(&PeerLabels {
            peer: peer.to_owned(),
        });
        for from in PathState::VARIANTS {
            for to in PathState::VARIANTS {
                self.transitions.remove(&TransitionLabels {
                    peer: peer.to_owned(),
                    from: from.name(),
                    to: to.name(),
                });
            }
        }
    }
}
