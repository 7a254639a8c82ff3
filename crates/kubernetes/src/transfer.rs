//! Reads an engine's KV transfer settings from its pod's labels and command line.

use kvindex_engines::workers::{
    KvIdentity, KvProperty, RawWorker, TransferSettings, WorkerDefinition, WrittenChoice,
};

use super::engine_pod::EnginePod;
use super::objects::Pod;

const WEIGHTS_LABEL: &str = "kvindex.io/weights";
const SHARED_STORE_LABEL: &str = "kvindex.io/shared-store";
const PEER_PORT_LABEL: &str = "kvindex.io/peer-port";
const CONNECTOR_LABEL: &str = "kvindex.io/connector";
const BOOTSTRAP_PORT_LABEL: &str = "kvindex.io/bootstrap-port";
const HASH_SEED_LABEL: &str = "kvindex.io/hash-seed";

/// The keys of the labels or annotations about transfers.
pub(crate) const LABELS: [&str; 6] = [
    WEIGHTS_LABEL,
    SHARED_STORE_LABEL,
    PEER_PORT_LABEL,
    CONNECTOR_LABEL,
    BOOTSTRAP_PORT_LABEL,
    HASH_SEED_LABEL,
];

/// Returns true if the operator has stated which weights the pod has.
pub(crate) fn has_weights_label(pod: &Pod) -> bool {
    let label = pod.labels.get(WEIGHTS_LABEL);
    let text = label.or(pod.annotations.get(WEIGHTS_LABEL));
    text.is_some_and(|text| !text.is_empty())
}

/// Copies the pod's transfer labels into `worker`, falling back to those of `server`, the pod that
/// serves its requests. An invalid port or connector only adds a note, because the engine can serve
/// requests without it.
pub(super) fn state_labels(
    pod: &EnginePod<'_>,
    server: &EnginePod<'_>,
    worker: &mut RawWorker,
    notes: &mut Vec<String>,
) {
    let label = |key: &str| pod.label(key).or_else(|| server.label(key));
    let mut port = |key: &str| {
        let Some(text) = label(key) else { return 0 };
        let Ok(port) = text.parse::<u16>() else {
            notes.push(format!("{key} is no port, and is ignored"));
            return 0;
        };
        u32::from(port)
    };
    worker.peer_port = port(PEER_PORT_LABEL);
    worker.bootstrap_port = port(BOOTSTRAP_PORT_LABEL);
    worker.weights = label(WEIGHTS_LABEL).unwrap_or_default().to_owned();
    worker.shared_store = label(SHARED_STORE_LABEL).unwrap_or_default().to_owned();
    match WrittenChoice::from(label(CONNECTOR_LABEL).unwrap_or_default()) {
        WrittenChoice::Unknown(_) => {
            notes.push(format!("{CONNECTOR_LABEL} is no connector, and is ignored"));
        }
        connector => worker.connector = connector,
    }
    // For a follower pod of a multi-pod engine, explicitly set the host from which other engines
    // pull KV. Its ranks listen in its own pod, but its address and reported settings come from the
    // leader pod, which serves its requests.
    if pod.is_follower() && (worker.peer_port > 0 || has_peer_tier(pod)) {
        let own = flag_settings(pod).and_then(|settings| settings.peer_host.clone());
        let host = own.or_else(|| pod.ip().map(|ip| ip.to_string()));
        worker.peer_host = host.unwrap_or_default();
    }
}

/// Returns the transfer settings from the command line of `server`. If its engine takes no part in
/// transfers, or the command line does not show them, returns only the hash settings. A prefill or
/// decode engine also has the written settings of its weights and the origin of its files, which
/// decide its pairs.
pub(super) fn from_command_line(
    server: &EnginePod<'_>,
    worker: &WorkerDefinition,
    notes: &mut Vec<String>,
) -> Option<Box<TransferSettings>> {
    let hash_settings = hash_settings(server, notes);
    let has_part = |settings: &&TransferSettings| {
        !settings.connectors.is_empty()
            || !settings.lists_all_connectors
            || worker.is_part_of_pair()
            || worker.transfer.stated.is_some()
    };
    let mut settings = match flag_settings(server).filter(has_part) {
        Some(settings) => settings.clone(),
        None if worker.is_part_of_pair() && server.flags().is_some() => TransferSettings::default(),
        None => return TransferSettings::for_hashing(&hash_settings),
    };
    settings.identity.merge(hash_settings);
    if let Some(flags) = server.flags() {
        settings.identity.merge(flags.origin.clone());
        if worker.is_part_of_pair() {
            settings.identity.merge(flags.written_weights.clone());
        }
    }
    Some(Box::new(settings))
}

/// Returns a pod's hash settings. A label states a seed that discovery cannot read.
fn hash_settings(pod: &EnginePod<'_>, notes: &mut Vec<String>) -> KvIdentity {
    let from_flags = pod.flags().map(|flags| flags.hash_settings.clone());
    let mut settings = from_flags.unwrap_or_default();
    match pod.label(HASH_SEED_LABEL) {
        Some(seed) if seed.parse::<u32>().is_ok() => settings.set(KvProperty::HashSeed, seed),
        Some(_) => notes.push(format!(
            "{HASH_SEED_LABEL} is no number from 0 to {}, and is ignored",
            u32::MAX
        )),
        None => {}
    }
    settings
}

fn flag_settings<'a>(pod: &EnginePod<'a>) -> Option<&'a TransferSettings> {
    pod.flags()?.transfer.as_deref()
}

fn has_peer_tier(pod: &EnginePod<'_>) -> bool {
    flag_settings(pod).is_some_and(|settings| settings.peer_port.is_some())
}
