//! Converts Kubernetes objects to the types of `objects`.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1 as core;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use kvindex_core::EngineKind;
use kvindex_engines::workers::KvProperty;

use super::model_files;
use crate::command_line::EngineFlags;
use crate::config::LabelKeys;
use crate::objects::{Container, ContainerRun, KubeService, ObjectName, Pod, Port, Slice};
use crate::programs::OtherProgram;
use crate::shell::Variables;
use crate::transfer;

/// Label with the name of the Service that owns an EndpointSlice.
const SERVICE_NAME: &str = "kubernetes.io/service-name";
/// The image whose entry point is `vllm serve`.
const VLLM_SERVER_IMAGE: &str = "vllm-openai";

pub(super) fn name(metadata: &ObjectMeta) -> ObjectName {
    ObjectName {
        namespace: metadata.namespace.clone().unwrap_or_default(),
        name: metadata.name.clone().unwrap_or_default(),
    }
}

pub(super) fn pod(pod: core::Pod, keys: &LabelKeys) -> Pod {
    let core::Pod {
        metadata,
        spec,
        status,
    } = pod;
    let spec = spec.unwrap_or_default();
    let status = status.unwrap_or_default();
    let addresses = status
        .pod_ips
        .iter()
        .flatten()
        .map(|address| address.ip.as_str());
    let addresses = addresses
        .chain(status.pod_ip.as_deref())
        .filter_map(|text| text.parse().ok());
    let mut unique = Vec::new();
    for address in addresses {
        if !unique.contains(&address) {
            unique.push(address);
        }
    }
    let is_true = |kind: &str| {
        let mut conditions = status.conditions.iter().flatten();
        conditions.any(|condition| condition.type_ == kind && condition.status == "True")
    };
    let named = [
        &keys.engine,
        &keys.model,
        &keys.role,
        &keys.group,
        &keys.dp_size,
    ];
    let annotations: BTreeMap<String, String> = named
        .into_iter()
        .map(String::as_str)
        .chain(transfer::LABELS)
        .filter_map(|key| {
            Some((
                key.to_owned(),
                metadata.annotations.as_ref()?.get(key)?.clone(),
            ))
        })
        .collect();
    let mut converted = Pod {
        name: name(&metadata),
        host_name: spec
            .hostname
            .clone()
            .or_else(|| metadata.name.clone())
            .unwrap_or_default(),
        ready: is_true("Ready"),
        uid: metadata.uid.unwrap_or_default(),
        labels: metadata.labels.unwrap_or_default(),
        annotations,
        addresses: unique,
        deleted_by: metadata
            .deletion_timestamp
            .as_ref()
            .map(|time| seconds(Some(time))),
        created: seconds(metadata.creation_timestamp.as_ref()),
        containers: Vec::new(),
        phase: status.phase.clone().unwrap_or_default(),
    };
    converted.containers = containers(
        &converted,
        &metadata.annotations.unwrap_or_default(),
        &spec,
        &status,
    );
    converted
}

/// Returns the containers that run at the same time: the pod's containers, then the sidecars among
/// its init containers.
fn containers(
    pod: &Pod,
    annotations: &BTreeMap<String, String>,
    spec: &core::PodSpec,
    status: &core::PodStatus,
) -> Vec<Container> {
    let own = spec
        .containers
        .iter()
        .map(|container| (container, &status.container_statuses));
    let restarted =
        |container: &&core::Container| container.restart_policy.as_deref() == Some("Always");
    let sidecars = spec.init_containers.iter().flatten().filter(restarted);
    let sidecars = sidecars.map(|container| (container, &status.init_container_statuses));
    own.chain(sidecars)
        .map(|(container, statuses)| {
            let status = statuses
                .iter()
                .flatten()
                .find(|status| status.name == container.name);
            let (arguments, variables) = command_line(container, pod, annotations);
            Container {
                name: container.name.clone(),
                ports: container.ports.iter().flatten().filter_map(port).collect(),
                image: engine_of_image(image_name(container)),
                other_program: OtherProgram::find(arguments.clone(), variables.clone()),
                flags: EngineFlags::parse(arguments, variables, pod.group_index())
                    .map(|flags| with_origin_of_weights(flags, container, spec, pod)),
                run: status.and_then(current_run),
                waiting_reason: status.and_then(waiting_reason).unwrap_or_default(),
            }
        })
        .collect()
}

/// Returns the last part of the image's path, with its tag.
fn image_name(container: &core::Container) -> &str {
    let image = container.image.as_deref().unwrap_or_default();
    image.rsplit('/').next().unwrap_or_default()
}

fn engine_of_image(name: &str) -> Option<EngineKind> {
    if name.contains("router") || name.contains("proxy") {
        None
    } else if name.contains("sglang") {
        Some(EngineKind::Sglang)
    } else {
        name.contains("vllm").then_some(EngineKind::Vllm)
    }
}

/// Returns a container's command with its arguments, and its variables.
fn command_line(
    container: &core::Container,
    pod: &Pod,
    annotations: &BTreeMap<String, String>,
) -> (Vec<String>, Variables) {
    let mut variables = Variables::default();
    variables.set("HOSTNAME", Some(pod.host_name.clone()));
    for source in container.env_from.iter().flatten() {
        variables.add_hidden_source(source.prefix.as_deref().unwrap_or_default());
    }
    for variable in container.env.iter().flatten() {
        let value = match &variable.value_from {
            Some(source) => source
                .field_ref
                .as_ref()
                .and_then(|field| pod_field(&field.field_path, pod, annotations)),
            None => Some(variables.substitute(variable.value.as_deref().unwrap_or_default())),
        };
        variables.set(&variable.name, value);
    }
    let mut arguments = Vec::new();
    if container.command.is_none() && image_name(container).starts_with(VLLM_SERVER_IMAGE) {
        arguments.extend(["vllm", "serve"].map(str::to_owned));
    }
    let written = container.command.iter().chain(&container.args).flatten();
    arguments.extend(written.map(|argument| variables.substitute(argument)));
    (arguments, variables)
}

fn with_origin_of_weights(
    mut flags: EngineFlags,
    container: &core::Container,
    spec: &core::PodSpec,
    pod: &Pod,
) -> EngineFlags {
    if let Some(image) = &container.image {
        flags.origin.set(KvProperty::Image, image);
    }
    // Record where the model's files come from, unless the operator has labelled the weights.
    // Different volumes may hold equal files, which only the operator can know.
    if !transfer::has_weights_label(pod)
        && let Some(origin) = model_files::origin(spec, container, &flags)
    {
        flags.origin.set(KvProperty::ModelFiles, &origin);
    }
    // The commands may contain credentials, so they are not kept with the pod.
    flags.other_commands = Vec::new();
    flags
}

/// Returns the value of a `fieldRef`; `None` if it is unknown.
fn pod_field(path: &str, pod: &Pod, annotations: &BTreeMap<String, String>) -> Option<String> {
    let (field, key) = path
        .strip_suffix("']")
        .and_then(|path| path.split_once("['"))
        .unwrap_or((path, ""));
    match field {
        "metadata.name" => Some(pod.name.name.clone()),
        "metadata.namespace" => Some(pod.name.namespace.clone()),
        "metadata.labels" => Some(pod.labels.get(key).cloned().unwrap_or_default()),
        "metadata.annotations" => Some(annotations.get(key).cloned().unwrap_or_default()),
        "status.podIP" => pod.addresses.first().map(ToString::to_string),
        _ => None,
    }
}

fn port(port: &core::ContainerPort) -> Option<Port> {
    let is_tcp = port
        .protocol
        .as_deref()
        .is_none_or(|protocol| protocol == "TCP");
    let number = u16::try_from(port.container_port)
        .ok()
        .filter(|number| *number > 0 && is_tcp)?;
    Some(Port {
        name: port.name.clone().unwrap_or_default(),
        number,
    })
}

fn current_run(status: &core::ContainerStatus) -> Option<ContainerRun> {
    let running = status.state.as_ref()?.running.as_ref()?;
    Some(ContainerRun {
        started: seconds(running.started_at.as_ref()),
        restarts: status.restart_count,
        id: status.container_id.clone().unwrap_or_default(),
    })
}

fn waiting_reason(status: &core::ContainerStatus) -> Option<String> {
    let state = status.state.as_ref()?;
    if let Some(waiting) = &state.waiting {
        return waiting.reason.clone();
    }
    let ended = state.terminated.as_ref()?;
    Some(format!(
        "{}, exit code {}",
        ended.reason.as_deref().unwrap_or("terminated"),
        ended.exit_code
    ))
}

fn seconds(time: Option<&Time>) -> i64 {
    time.map_or(0, |time| time.0.as_second())
}

pub(super) fn service(service: &core::Service) -> KubeService {
    KubeService {
        name: name(&service.metadata),
    }
}

pub(super) fn slice(slice: EndpointSlice) -> Option<Slice> {
    let service = slice.metadata.labels.as_ref()?.get(SERVICE_NAME)?.clone();
    let mut pods = Vec::new();
    let mut others = 0;
    for endpoint in slice.endpoints {
        let target = endpoint
            .target_ref
            .filter(|target| target.kind.as_deref() == Some("Pod"));
        match target.and_then(|target| target.uid) {
            Some(uid) => pods.push(uid),
            None => others += 1,
        }
    }
    Some(Slice {
        name: name(&slice.metadata),
        service,
        pods,
        other_endpoints: others,
    })
}

#[cfg(test)]
#[path = "convert_test.rs"]
mod tests;
