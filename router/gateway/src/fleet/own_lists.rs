//! Model lists that this process fetched directly from engines. The nodes are authoritative, but
//! learn of a new adapter only at their next poll. These lists bridge that gap, and then expire.

use kvindex_engines::ServedModels;
use std::collections::{HashMap, HashSet};
use std::time::Duration;
use tokio::time::Instant;

use super::Engine;

/// How long a list stays valid. A node polls an engine every 3 s, and this process polls a node
/// every second.
const LIFETIME: Duration = Duration::from_secs(8);

/// The recent lists, by the engine's `host:port`.
#[derive(Debug, Default)]
pub(super) struct OwnLists(HashMap<String, OwnList>);

#[derive(Debug)]
struct OwnList {
    served: ServedModels,
    read_at: Instant,
}

impl OwnLists {
    pub(super) fn insert(&mut self, address: String, served: ServedModels) {
        let read_at = Instant::now();
        self.0.insert(address, OwnList { served, read_at });
    }

    pub(super) fn remove_expired(&mut self) {
        self.0.retain(|_, list| list.read_at.elapsed() < LIFETIME);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds to `engine` the model and adapter names that are in its directly fetched list, but that
    /// no node has reported.
    pub(super) fn complete(&self, engine: &mut Engine) {
        let Some(OwnList { served: own, .. }) = self.0.get(&engine.address.authority) else {
            return;
        };
        let mut served = engine.model.served.clone().unwrap_or_default();
        add_missing(&mut served.names, &own.names);
        add_missing(&mut served.adapters, &own.adapters);
        served.adapter_paths.extend(own.adapter_paths.clone());
        served.longest_sequence = served.longest_sequence.or(own.longest_sequence);
        served.software = own.software.or(served.software);
        engine.has_own_list = engine.model.served.as_ref() != Some(&served);
        engine.model.served = Some(served);
    }
}

fn add_missing(known: &mut Vec<String>, listed: &[String]) {
    let present: HashSet<&String> = known.iter().collect();
    let missing = listed.iter().filter(|name| !present.contains(name));
    let missing: Vec<_> = missing.cloned().collect();
    known.extend(missing);
}
