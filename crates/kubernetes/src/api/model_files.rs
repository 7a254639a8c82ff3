//! Identifies the origin of the files at a pod's model path.
//!
//! A local path does not identify the weights. For example, KServe puts every model at
//! `/mnt/models`, so during a rollout the old and the new pods have the same command line. They
//! differ only in the volume at that path, or in the container that fills it.

use k8s_openapi::api::core::v1 as core;
use serde_json::{Value, json};
use std::path::Path;
use xxhash_rust::xxh3::xxh3_64;

/// Words in the names of variables from which a downloader's own entry point may take its source.
const SOURCE_WORDS: [&str; 6] = ["MODEL", "URI", "REPO", "REVISION", "BUCKET", "CHECKPOINT"];

/// Returns a fingerprint that is equal for pods that obtain the files at `model_path` in the same
/// way; `None` if that path is on none of the engine's volumes.
pub(super) fn origin(
    spec: &core::PodSpec,
    engine: &core::Container,
    model_path: &str,
) -> Option<String> {
    let mounts = engine.volume_mounts.iter().flatten();
    let mount = mounts
        .filter(|mount| Path::new(model_path).starts_with(&mount.mount_path))
        .max_by_key(|mount| mount.mount_path.len())?;
    let mut volumes = spec.volumes.iter().flatten();
    let mut volume = volumes.find(|volume| volume.name == mount.name).cloned();
    // The two roles may name the same volume differently, and only one may write to it.
    if let Some(volume) = &mut volume {
        volume.name.clear();
        if let Some(claim) = &mut volume.persistent_volume_claim {
            claim.read_only = None;
        }
    }
    let is_writable =
        |other: &core::VolumeMount| other.name == mount.name && other.read_only != Some(true);
    let may_write = |container: &&core::Container| {
        let mut mounts = container.volume_mounts.iter().flatten();
        container.name != engine.name && mounts.any(is_writable)
    };
    let containers = spec
        .init_containers
        .iter()
        .flatten()
        .chain(&spec.containers);
    let writers: Vec<_> = containers.filter(may_write).map(writer_inputs).collect();
    let place = json!([mount.mount_path, mount.sub_path, mount.sub_path_expr]);
    let facts = json!([place, volume, writers]).to_string();
    // Expose only a digest, because arguments may contain credentials.
    let digest = xxh3_64(facts.as_bytes());
    Some(format!("volume with origin {digest:016x}"))
}

/// Returns the inputs that determine which files a container writes: its image, command line and
/// variables.
fn writer_inputs(container: &core::Container) -> Value {
    let words: Vec<_> = container
        .command
        .iter()
        .chain(&container.args)
        .flatten()
        .collect();
    // Keep only the variables that the command line mentions, or that seem to name a source.
    // Controllers inject others, which may differ between pods.
    let may_select_files = |variable: &&core::EnvVar| {
        let name = variable.name.as_str();
        // An HTTP address is more often a proxy's or a collector's.
        let is_storage_uri = |value: &String| value.contains("://") && !value.starts_with("http");
        variable.value.iter().any(is_storage_uri)
            || name.split('_').any(|word| SOURCE_WORDS.contains(&word))
            || words.iter().any(|word| word.contains(name))
    };
    let variables = container.env.iter().flatten().filter(may_select_files);
    let variables: Vec<_> = variables.collect();
    json!([container.image, words, variables, container.env_from])
}
