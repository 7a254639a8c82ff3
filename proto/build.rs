//! Generates Rust code from the `.proto` files, without needing `protoc`. With the feature
//! `server`, the messages of the public API also get JSON (serde) and OpenAPI (utoipa) support, so
//! that gRPC and HTTP share one definition.

use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{EnumDescriptorProto, FieldDescriptorProto, FileDescriptorSet};
use protox::prost::Message;
use std::collections::BTreeSet;
use std::path::PathBuf;

const JSON: &str = "#[derive(serde::Serialize, serde::Deserialize, utoipa::ToSchema)]";

/// Package of the public API. Only its messages have a JSON form.
const PUBLIC: &str = ".kvindex.v1";

/// Byte fields that are encoded as base64 in JSON.
const BYTES: [&str; 4] = [
    "Prompt.token_ids_le",
    "PublishEvent.token_ids_le",
    "PublishRequest.payload",
    "ExtraKey.digest",
];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=kvindex");
    println!("cargo:rerun-if-changed=dialects");
    let configure = || tonic_prost_build::configure().bytes(".").btree_map(".");
    let others = protox::compile(
        ["kvindex/peer/v1/peer.proto", "dialects/sglang.proto"],
        ["."],
    )?;
    configure()
        .build_server(cfg!(feature = "server"))
        .compile_fds(others)?;

    let files = ["query", "schedule", "traffic", "ingest", "cluster"]
        .map(|name| format!("kvindex/v1/{name}.proto"));
    let descriptors = protox::compile(files, ["."])?;
    let folder = PathBuf::from(std::env::var("OUT_DIR")?);
    std::fs::write(folder.join("kvindex.v1.bin"), descriptors.encode_to_vec())?;
    let enums = descriptors.file.iter().flat_map(|file| &file.enum_type);
    std::fs::write(
        folder.join("words.rs"),
        enums.map(words).collect::<String>(),
    )?;
    // Generate no server code, because the node serves the public API from its own table of calls.
    let mut build = configure().build_server(false);
    if !cfg!(feature = "server") {
        return Ok(build.compile_fds(descriptors)?);
    }
    build = build
        .message_attribute(PUBLIC, JSON)
        .message_attribute(PUBLIC, "#[serde(default)]");
    // Unknown JSON fields are rejected, so that a mistyped name is not silently ignored.
    for name in request_messages(&descriptors) {
        build = build.message_attribute(name, "#[serde(deny_unknown_fields)]");
    }
    for message in descriptors.file.iter().flat_map(|file| &file.message_type) {
        for field in message
            .field
            .iter()
            .filter(|field| field.r#type() == Type::Enum)
        {
            build = build.field_attribute(
                format!("{PUBLIC}.{}.{}", message.name(), field.name()),
                as_word(field),
            );
        }
    }
    for field in BYTES {
        let path = format!(".kvindex.v1.{field}");
        build = build
            .field_attribute(&path, "#[serde(with = \"crate::base64_bytes\")]")
            .field_attribute(&path, "#[schema(value_type = String, format = Byte)]");
    }
    Ok(build.compile_fds(descriptors)?)
}

/// Returns the full names of the messages that clients send, including those inside of others.
fn request_messages(descriptors: &FileDescriptorSet) -> BTreeSet<String> {
    let methods = descriptors
        .file
        .iter()
        .flat_map(|file| &file.service)
        .flat_map(|service| &service.method);
    let mut open: Vec<_> = methods.map(|method| method.input_type()).collect();
    let mut found = BTreeSet::new();
    while let Some(name) = open.pop() {
        let mut messages = descriptors.file.iter().flat_map(|file| &file.message_type);
        if let Some(message) =
            messages.find(|message| name == format!("{PUBLIC}.{}", message.name()))
            && found.insert(name.to_owned())
        {
            open.extend(message.field.iter().map(FieldDescriptorProto::type_name));
        }
    }
    found
}

/// Generates an enum's invocation of the `words!` macro from `src/words.rs`.
fn words(descriptor: &EnumDescriptorProto) -> String {
    let prefix = descriptor.value[0].name().trim_end_matches("UNSPECIFIED");
    let words = descriptor.value.iter().zip(0..).map(|(value, number)| {
        assert_eq!(
            value.number(),
            number,
            "the values of {} must count from 0",
            descriptor.name()
        );
        if number == 0 {
            String::new()
        } else {
            value.name().replacen(prefix, "", 1).to_lowercase()
        }
    });
    format!(
        "words!({}, {:?});\n",
        descriptor.name(),
        words.into_iter().collect::<Vec<_>>()
    )
}

/// Returns the attributes that represent an enum field as a string in JSON and OpenAPI.
fn as_word(field: &FieldDescriptorProto) -> String {
    let name = &field.type_name()[PUBLIC.len() + 1..];
    let (adapter, schema) = match field.label() {
        Label::Repeated => ("Repeated", format!("Vec<{name}>")),
        _ => ("Single", format!(r#"{name}, default = """#)),
    };
    format!(
        r#"#[serde(with = "crate::json_words::{adapter}::<{name}>")] #[schema(value_type = {schema})]"#
    )
}
