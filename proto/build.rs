//! Generates Rust code from the `.proto` files, without needing `protoc`. With the feature `server`, the messages of
//! the public API also get JSON (serde) and OpenAPI (utoipa) support, so that gRPC and HTTP share one definition.

use std::path::Path;

const JSON: &str = "#[derive(serde::Serialize, serde::Deserialize, utoipa::ToSchema)]";

/// Package of the public API. Only its messages have a JSON form.
const PUBLIC: &str = ".kvindex.v1";

/// All packages, with the modules that contain their messages.
const PACKAGES: [(&str, &str); 3] = [
    (".kvindex.v1", "crate::v1"),
    (".kvindex.peer.v1", "crate::peer::v1"),
    (".kv_indexer.v1", "crate::dialects::sglang"),
];

/// Response to `Match`. Servers encode it themselves.
const ENCODED: &str = ".kvindex.v1.MatchResponse";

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
    let files = [
        "kvindex/v1/query.proto",
        "kvindex/v1/schedule.proto",
        "kvindex/v1/ingest.proto",
        "kvindex/v1/cluster.proto",
        "kvindex/peer/v1/peer.proto",
        "dialects/sglang.proto",
    ];
    println!("cargo:rerun-if-changed=kvindex");
    println!("cargo:rerun-if-changed=dialects");
    let descriptors = protox::compile(files, ["."])?;
    let folder = Path::new(&std::env::var("OUT_DIR")?).join("servers");
    std::fs::create_dir_all(&folder)?;
    // If several paths match, the longest one applies.
    let mut servers = tonic_prost_build::configure()
        .build_client(false)
        .out_dir(folder)
        .extern_path(ENCODED, "crate::Encoded");
    for (package, module) in PACKAGES {
        servers = servers.extern_path(package, module);
    }
    servers.compile_fds(descriptors.clone())?;
    let mut build = tonic_prost_build::configure().build_server(false).bytes(".").btree_map(".");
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
