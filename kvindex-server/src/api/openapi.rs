//! The OpenAPI document, generated from the table of calls and the protocol files.

use axum::extract::Request;
use axum::http::header;
use axum::response::IntoResponse;
use kvindex_proto::v1;
use prost::Message;
use prost_types::FileDescriptorSet;
use serde_json::{Map, Value, json};
use std::sync::{Arc, LazyLock};
use utoipa::openapi::{RefOr, Schema};
use utoipa::{PartialSchema, ToSchema};

use super::Api;
use super::call::CallKind;
use super::endpoint::NativeCall;
use super::error::ErrorBody;
use super::http::WatchParams;
use super::table::CALLS;

const JSON: &str = "application/json";

/// The HTTP statuses whose response is an [`ErrorBody`], with their descriptions.
const ERRORS: [(&str, &str); 10] = [
    ("400", "The request is invalid; the error names the field"),
    ("401", "The token is missing, unknown or expired"),
    ("403", "The caller lacks a right or a tenant"),
    ("404", "The model, worker or node is unknown"),
    ("408", "The request did not arrive in time"),
    ("409", "The id is in use"),
    ("412", "The current state does not allow the call"),
    ("413", "The request exceeds a limit"),
    (
        "429",
        "Over a rate limit or overloaded; see the retry-after header",
    ),
    ("503", "The node or its cluster cannot answer now"),
];

/// The calls that answer a query about an unknown model with 200 and `no_match`.
const MATCH_CALLS: [&str; 3] = ["match", "match_batch", "explain"];
/// The statuses about a model, worker or node, which [`MATCH_CALLS`] never return.
const STATE_ERRORS: [&str; 3] = ["404", "409", "412"];

/// A request and a shortened response for each of the main calls, by the call's name.
/// `testing/e2e/test_api.py` runs them.
static EXAMPLES: LazyLock<Value> = LazyLock::new(|| {
    serde_json::from_str(include_str!("examples.json")).expect("the examples are valid JSON")
});

pub(super) static PROTOCOL: LazyLock<FileDescriptorSet> = LazyLock::new(|| {
    FileDescriptorSet::decode(kvindex_proto::FILE_DESCRIPTOR_SET).expect("it is generated")
});

/// The document's schemas by name.
type Schemas = Map<String, Value>;

/// Function that returns a call's OpenAPI operation for an HTTP method, without the parts common to
/// all calls.
pub(super) type Describe = fn(&str, &mut Schemas) -> Value;

pub(super) async fn serve(_: Arc<Api>, _: Request) -> impl IntoResponse {
    static DOCUMENT: LazyLock<String> = LazyLock::new(|| document().to_string());
    ([(header::CONTENT_TYPE, JSON)], DOCUMENT.as_str())
}

fn document() -> Value {
    let mut paths = json!({});
    let mut schemas = Schemas::new();
    for call in CALLS.iter() {
        if let (Some((method, path)), Some((_, describe))) = (call.route, &call.http) {
            let operation = describe(method, &mut schemas);
            paths[path.replace('*', "")][method.to_lowercase()] =
                complete(operation, call, &mut schemas);
        }
    }
    schemas.values_mut().for_each(mark_required_fields);
    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "kvindex",
            "description": "Index of LLM KV caches: which workers have how much of a prompt cached.",
            "version": env!("CARGO_PKG_VERSION"),
        },
        "paths": paths,
        "components": {"schemas": schemas, "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}}},
    })
}

/// Marks the fields whose comment in the protocol has the sentence "Required.".
fn mark_required_fields(message: &mut Value) {
    let Some(Value::Object(fields)) = message.get_mut("properties") else {
        return;
    };
    let mut required = Vec::new();
    for (name, field) in fields {
        // A field whose type is a message has the schema `oneOf: [null, message]`, and a hash has
        // `oneOf: [Hex64]`.
        let variant = field.get("oneOf").and_then(|all| all.as_array()?.last());
        let mut present = variant.unwrap_or(field).clone();
        let description = present["description"].as_str().unwrap_or_default();
        if description.contains("Required.") {
            if let Some(keywords) = present.as_object_mut() {
                keywords.remove("default");
            }
            *field = present;
            required.push(name.clone());
        }
    }
    if !required.is_empty() {
        message["required"] = required.into();
    }
}

/// Adds a call's name, summary, example, errors and authentication.
fn complete(mut operation: Value, call: &NativeCall, schemas: &mut Schemas) -> Value {
    operation["operationId"] = call.spec.name.into();
    if let Some(comment) = call.rpc.and_then(method_comment) {
        operation["summary"] = comment.into();
    }
    if let Some(example) = EXAMPLES.get(call.spec.name) {
        operation["requestBody"]["content"][JSON]["example"] = example["request"].clone();
        operation["responses"]["200"]["content"][JSON]["example"] = example["response"].clone();
    }
    if call.spec.kind != CallKind::Probe {
        // A node without an access file needs no token.
        operation["security"] = json!([{}, {"token": []}]);
        let error = reference::<ErrorBody>(schemas);
        for (status, description) in ERRORS {
            if MATCH_CALLS.contains(&call.spec.name) && STATE_ERRORS.contains(&status) {
                continue;
            }
            operation["responses"][status] =
                json!({"description": description, "content": {JSON: {"schema": error}}});
        }
    }
    operation
}

/// Returns the comment of the gRPC method with this path.
fn method_comment(path: &str) -> Option<String> {
    // Numbers of the fields `FileDescriptorProto.service` and `ServiceDescriptorProto.method`.
    const SERVICE: i32 = 6;
    const METHOD: i32 = 2;
    let (service, method) = path.strip_prefix("/kvindex.v1.")?.split_once('/')?;
    PROTOCOL.file.iter().find_map(|file| {
        let service = file.service.iter().position(|it| it.name() == service)?;
        let method = file.service[service]
            .method
            .iter()
            .position(|it| it.name() == method)?;
        let mut locations = file.source_code_info.as_ref()?.location.iter();
        let location =
            locations.find(|it| it.path == [SERVICE, service as i32, METHOD, method as i32])?;
        Some(
            location
                .leading_comments()
                .split_whitespace()
                .collect::<Vec<_>>()
                .join(" "),
        )
    })
}

/// Adds the schemas of `T` and of the types that it contains, and returns a `$ref` to the schema of
/// `T`.
fn reference<T: ToSchema>(schemas: &mut Schemas) -> Value {
    let mut all = vec![(T::name().into_owned(), T::schema())];
    T::schemas(&mut all);
    add_schemas(&T::name(), all, schemas)
}

/// Adds the schemas in `all`, and returns a `$ref` to the schema `name`.
fn add_schemas(name: &str, all: Vec<(String, RefOr<Schema>)>, schemas: &mut Schemas) -> Value {
    schemas.extend(all.into_iter().map(|(name, schema)| (name, json!(schema))));
    json!({"$ref": format!("#/components/schemas/{name}")})
}

/// Converts a message's fields to OpenAPI parameters. `place` is their location: `query` or `path`.
fn parameters(message: &RefOr<Schema>, place: &str) -> Value {
    let message = json!(message);
    let parameter = |(name, field): (&String, &Value)| {
        // Remove `null` from the type: an optional field may be null, but a parameter can only be
        // absent.
        let mut schema = json!({"type": field["type"].get(0).unwrap_or(&field["type"])});
        for key in ["format", "minimum", "maximum"]
            .into_iter()
            .filter(|key| field.get(key).is_some())
        {
            schema[key] = field[key].clone();
        }
        let description = field["description"].as_str().unwrap_or_default();
        json!({"name": name, "in": place, "required": place == "path", "description": description, "schema": schema})
    };
    message["properties"]
        .as_object()
        .into_iter()
        .flatten()
        .map(parameter)
        .collect()
}

pub(super) fn messages<Q: ToSchema, R: ToSchema>(method: &str, schemas: &mut Schemas) -> Value {
    let response = reference::<R>(schemas);
    operation(method, &Q::schema(), reference::<Q>, &response, schemas)
}

/// The non-generic part of [`messages`]. `add_request` is called only if the request is sent as a
/// body.
fn operation(
    method: &str,
    request: &RefOr<Schema>,
    add_request: fn(&mut Schemas) -> Value,
    response: &Value,
    schemas: &mut Schemas,
) -> Value {
    let content = json!({JSON: {"schema": response}});
    let mut operation =
        json!({"responses": {"200": {"description": "Success", "content": content}}});
    match method {
        "GET" => operation["parameters"] = parameters(request, "query"),
        "DELETE" => operation["parameters"] = parameters(request, "path"),
        _ => {
            operation["requestBody"] =
                json!({"required": true, "content": {JSON: {"schema": add_request(schemas)}}});
        }
    }
    operation
}

pub(super) fn tokenize(method: &str, schemas: &mut Schemas) -> Value {
    let operation = messages::<v1::TokenizeRequest, v1::TokenizeResponse>(method, schemas);
    schemas["TokenizeRequest"]["properties"]["request"]["type"] = json!(["object", "string"]);
    operation
}

pub(super) fn watch(_: &str, schemas: &mut Schemas) -> Value {
    json!({
        "parameters": parameters(&WatchParams::schema(), "query"),
        "responses": {"200": {
            "description": "Server-sent events. Each has its kind as name, and this as data",
            "content": {"text/event-stream": {"schema": reference::<v1::WatchResponse>(schemas)}},
        }},
    })
}

fn plain(summary: &str, content_type: &str) -> Value {
    json!({"summary": summary, "responses": {"200": {"description": "Success", "content": {content_type: {}}}}})
}

pub(super) fn metrics(_: &str, _: &mut Schemas) -> Value {
    plain(
        "Returns the metrics in OpenMetrics text format.",
        "application/openmetrics-text",
    )
}

pub(super) fn itself(_: &str, _: &mut Schemas) -> Value {
    plain("Returns the OpenAPI document.", JSON)
}

pub(super) fn healthz(_: &str, _: &mut Schemas) -> Value {
    plain("Returns 200 while the process runs.", "text/plain")
}

pub(super) fn readyz(_: &str, _: &mut Schemas) -> Value {
    let summary = "Returns 200 from when the node has applied its stored state until it stops. Engines have no effect.";
    let mut operation = plain(summary, "text/plain");
    operation["responses"]["503"] =
        json!({"description": "Why the node is not ready", "content": {"text/plain": {}}});
    operation
}
