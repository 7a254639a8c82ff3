//! Generates Rust code from the `.proto` files, without needing `protoc`. With the feature `server`, the messages of
//! the public API also get JSON (serde) and OpenAPI (utoipa) support, so that gRPC and HTTP share one definition.

use protox::prost::Message;
use std::path::Path;

const JSON: &str = "#[derive(serde::Serialize, serde::Deserialize, utoipa::ToSchema)]";

/// Package of the public API. Only its messages have a JSON form.
const PUBLIC: &str = ".kvindex.v1";

/// Messages sent by clients. Unknown JSON fields are rejected, so that a mistyped name is not silently ignored.
const REQUESTS: [&str; 31] = [
    "ScheduleRequest",
    "CandidateSet",
    "PreviousTurn",
    "Reservation",
    "Progress",
    "ReportProgressRequest",
    "ScheduleStatusRequest",
    "ClusterStatusRequest",
    "RemoveNodeRequest",
    "SetVoterRequest",
    "HandOverRequest",
    "Prompt",
    "PromptItem",
    "MatchRequest",
    "MatchBatchRequest",
    "MatchStreamRequest",
    "ExplainRequest",
    "ListWorkersRequest",
    "HotPrefixesRequest",
    "ReportRouteRequest",
    "HitsRequest",
    "WatchRequest",
    "RegisterRequest",
    "UnregisterRequest",
    "ClearRequest",
    "DrainRequest",
    "TokenizeRequest",
    "PublishRequest",
    "PublishEvent",
    "BlockExtraKeys",
    "ExtraKey",
];

/// Byte fields that are encoded as base64 in JSON.
const BYTES: [&str; 4] =
    ["Prompt.token_ids_le", "PublishEvent.token_ids_le", "PublishRequest.payload", "ExtraKey.digest"];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=kvindex");
    println!("cargo:rerun-if-changed=dialects");
    let configure = || tonic_prost_build::configure().bytes(".").btree_map(".");
    let others = protox::compile(["kvindex/peer/v1/peer.proto", "dialects/sglang.proto"], ["."])?;
    configure().build_server(cfg!(feature = "server")).compile_fds(others)?;

    let files = ["query", "schedule", "ingest", "cluster"].map(|name| format!("kvindex/v1/{name}.proto"));
    let descriptors = protox::compile(files, ["."])?;
    std::fs::write(
        Path::new(&std::env::var("OUT_DIR")?).join("kvindex.v1.bin"),
        descriptors.encode_to_vec(),
    )?;
    // The node serves these from its table of calls.
    let mut build = configure().build_server(false);
    if !cfg!(feature = "server") {
        return Ok(build.compile_fds(descriptors)?);
    }
    build = build.message_attribute(PUBLIC, JSON).message_attribute(PUBLIC, "#[serde(default)]");
    for name in REQUESTS {
        build = build.message_attribute(format!(".kvindex.v1.{name}"), "#[serde(deny_unknown_fields)]");
    }
    for field in BYTES {
        let path = format!(".kvindex.v1.{field}");
        build = build
            .field_attribute(&path, "#[serde(with = \"crate::base64_bytes\")]")
            .field_attribute(&path, "#[schema(value_type = String, format = Byte)]");
    }
    Ok(build.compile_fds(descriptors)?)
}
