//! Identifies the origin of the files at a pod's model path.
//!
//! A local path does not identify the weights. For example, KServe puts every model at
//! `/mnt/models`, so during a rollout the old and the new pods have the same command line. They
//! differ only in the volume at that path, or in the container that fills it.

use k8s_openapi::api::core::v1 as core;
use serde_json::{Value, json};
use std::path::Path;
use xxhash_rust::xxh3::xxh3_64;

use crate::command_line::EngineFlags;
use crate::shell::UNKNOWN;

/// Words in the names of variables from which a downloader's own entry point may take its source.
const SOURCE_WORDS: [&str; 6] = ["MODEL", "URI", "REPO", "REVISION", "BUCKET", "CHECKPOINT"];

/// Returns a fingerprint that is equal for pods that obtain their model's files in the same way;
/// `None` if the pod shows no source but its image.
pub(super) fn origin(
    spec: &core::PodSpec,
    engine: &core::Container,
    flags: &EngineFlags,
) -> Option<String> {
    let mounts = engine.volume_mounts.iter().flatten();
    let path = flags.model_path.as_deref();
    let path = path.filter(|path| !path.contains(UNKNOWN));
    let mounts: Vec<_> = match path {
        Some(path) if !path.starts_with('/') => return None,
        Some(path) => {
            let holding = mounts.filter(|mount| Path::new(path).starts_with(&mount.mount_path));
            Vec::from_iter(holding.max_by_key(|mount| mount.mount_path.len()))
        }
        // The model may be on any volume.
        None => mounts.collect(),
    };
    let source = |mount| volume_source(spec, engine, mount);
    let mut sources: Vec<_> = mounts.into_iter().filter_map(source).collect();
    if sources.is_empty() {
        sources.push(own_download(engine, flags, path)?);
    }
    // Expose only a digest, because arguments may contain credentials.
    let digest = xxh3_64(Value::Array(sources).to_string().as_bytes());
    Some(format!("files with origin {digest:016x}"))
}

/// Returns a mount's volume and the other containers that may fill it; `None` if the volume cannot
/// have a model when the engine's container starts.
fn volume_source(
    spec: &core::PodSpec,
    engine: &core::Container,
    mount: &core::VolumeMount,
) -> Option<Value> {
    let mut volumes = spec.volumes.iter().flatten();
    let mut volume = volumes.find(|volume| volume.name == mount.name)?.clone();
    // The two roles may name the same volume differently, and only one may write to it.
    volume.name.clear();
    if let Some(claim) = &mut volume.persistent_volume_claim {
        claim.read_only = None;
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
    let has_no_model = volume.empty_dir.is_some() && writers.is_empty()
        || volume.config_map.is_some()
        || volume.secret.is_some()
        || volume.projected.is_some()
        || volume.downward_api.is_some();
    let place = json!([mount.mount_path, mount.sub_path, mount.sub_path_expr]);
    (!has_no_model).then(|| json!([place, volume, writers]))
}

/// Returns the commands and variables by which the engine's own container may download the files at
/// `path`; `None` if it has none.
fn own_download(
    engine: &core::Container,
    flags: &EngineFlags,
    path: Option<&str>,
) -> Option<Value> {
    let shows_download = |word: &String| {
        let folder = word.rsplit('=').next().unwrap_or_default();
        let holds_model = |path| Path::new(path).starts_with(folder);
        is_storage_uri(word) || folder.len() > 1 && path.is_some_and(holds_model)
    };
    let commands = flags.other_commands.iter();
    let commands: Vec<_> = commands
        .filter(|words| words.iter().any(shows_download))
        .collect();
    let variables = engine.env.iter().flatten();
    let variables: Vec<_> = variables
        .filter(|variable| is_source_name(&variable.name))
        .collect();
    let has_any = !commands.is_empty() || !variables.is_empty();
    has_any.then(|| json!([engine.image, commands, variables]))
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
        variable.value.as_deref().is_some_and(is_storage_uri)
            || is_source_name(name)
            || words.iter().any(|word| word.contains(name))
    };
    let variables = container.env.iter().flatten().filter(may_select_files);
    let variables: Vec<_> = variables.collect();
    json!([container.image, words, variables, container.env_from])
}

fn is_storage_uri(text: &str) -> bool {
    // An HTTP address is more often a proxy's or a collector's.
    text.contains("://") && !text.starts_with("http")
}

fn is_source_name(name: &str) -> bool {
    // `MAX_MODEL_LEN` may differ between the roles.
    name.split('_').any(|word| SOURCE_WORDS.contains(&word)) && !name.ends_with("_LEN")
}
