//! Generates the code of `kvindex-proto` from the `.proto` files, into the folder that is its
//! argument. `.ci/check --write` runs it.
//!
//! With the feature `server`, the messages of the public API also get JSON (serde) and OpenAPI
//! (utoipa) support, so that gRPC and HTTP share one definition.
//!
//! The files are compiled by `protox`, which is written in Rust, so contributors need no `protoc`.

use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{EnumDescriptorProto, FieldDescriptorProto, FileDescriptorSet};
use protox::prost::Message;
use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;
use tonic_prost_build::Builder;

const PROTO_FOLDER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

/// Package of the public API. Only its messages have a JSON form.
const PUBLIC: &str = ".kvindex.v1";

/// The one hash in a URL's query string, where a number is text too.
const HASH_PARAMETER: &str = ".kvindex.v1.HotPrefixesRequest.sequence_hash";

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let folder = PathBuf::from(
        std::env::args()
            .nth(1)
            .ok_or("usage: kvindex-codegen FOLDER")?,
    );
    fs::create_dir_all(&folder)?;
    let configure = || {
        tonic_prost_build::configure()
            .out_dir(&folder)
            .bytes(".")
            .btree_map(".")
    };

    let private_files = ["kvindex/peer/v1/peer.proto", "dialects/sglang.proto"];
    configure().compile_fds(protox::compile(private_files, [PROTO_FOLDER])?)?;

    // These files have the services, and import all others.
    let files = ["query", "schedule", "traffic", "ingest", "cluster"]
        .map(|name| format!("kvindex/v1/{name}.proto"));
    let descriptors = protox::compile(files, [PROTO_FOLDER])?;
    fs::write(folder.join("kvindex.v1.binpb"), descriptors.encode_to_vec())?;
    let enums = descriptors.file.iter().flat_map(|file| &file.enum_type);
    fs::write(
        folder.join("words.rs"),
        enums.map(words).collect::<String>(),
    )?;
    // Generate no server code, because the node serves the public API from its own table of calls.
    let builder = with_json(configure().build_server(false), &descriptors);
    Ok(builder.compile_fds(descriptors)?)
}

/// Adds the attributes for JSON and OpenAPI.
fn with_json(mut builder: Builder, descriptors: &FileDescriptorSet) -> Builder {
    let for_server = |attribute: &str| format!(r#"#[cfg_attr(feature = "server", {attribute})]"#);
    let derives = "derive(serde::Serialize, serde::Deserialize, utoipa::ToSchema), serde(default)";
    builder = builder.message_attribute(PUBLIC, for_server(derives));
    // Unknown JSON fields are rejected, so that a mistyped name is not silently ignored.
    for name in request_messages(descriptors) {
        builder = builder.message_attribute(name, for_server("serde(deny_unknown_fields)"));
    }
    for message in descriptors.file.iter().flat_map(|file| &file.message_type) {
        for field in &message.field {
            let path = format!("{PUBLIC}.{}.{}", message.name(), field.name());
            if let Some((adapter, schema)) = json_form(&path, field) {
                let attribute =
                    format!(r#"serde(with = "crate::{adapter}"), schema(value_type = {schema})"#);
                builder = builder.field_attribute(path, for_server(&attribute));
            }
        }
    }
    builder
}

/// Returns the serde adapter and the OpenAPI type of a field that is a string only in JSON.
fn json_form(path: &str, field: &FieldDescriptorProto) -> Option<(String, String)> {
    let is_repeated = field.label() == Label::Repeated;
    let (adapter, schema) = match field.r#type() {
        Type::Enum => return Some(enum_form(field)),
        Type::Bytes => ("base64_bytes", "String, format = Byte"),
        Type::Fixed64 if path == HASH_PARAMETER => ("hex64::parameter", "Option<String>"),
        Type::Fixed64 if is_repeated => ("hex64::repeated", "Vec<crate::hex64::Hex64>"),
        Type::Fixed64 if field.proto3_optional() => {
            ("hex64::optional", "Option<crate::hex64::Hex64>")
        }
        Type::Fixed64 => ("hex64::single", "crate::hex64::Hex64"),
        _ => return None,
    };
    Some((adapter.into(), schema.into()))
}

fn enum_form(field: &FieldDescriptorProto) -> (String, String) {
    let name = &field.type_name()[PUBLIC.len() + 1..];
    let (adapter, schema) = match field.label() {
        Label::Repeated => ("Repeated", format!("Vec<{name}>")),
        _ => ("Single", format!(r#"{name}, default = """#)),
    };
    (format!("json_words::{adapter}::<{name}>"), schema)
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
