//! The table against the protocol files.

use prost_types::field_descriptor_proto::{Label, Type};

use super::*;
use crate::api::openapi::PROTOCOL;

/// Asserts that every repeated field whose elements grow when they are decoded has a limit.
fn assert_limited(type_name: &str, shape: &shapes::MessageShape) {
    let mut messages = PROTOCOL.file.iter().flat_map(|file| &file.message_type);
    // The entries of a map are no message of the file.
    let Some(message) = messages.find(|it| type_name == format!(".kvindex.v1.{}", it.name()))
    else {
        return;
    };
    for field in &message.field {
        let limited = shape
            .fields
            .iter()
            .find(|it| it.number == field.number() as u32);
        let grows = field.label() == Label::Repeated && field.r#type() != Type::Fixed64;
        assert!(
            limited.map_or(!grows, |it| it.name == field.name()),
            "{type_name}.{}",
            field.name()
        );
        assert_limited(
            field.type_name(),
            limited.map_or(&shapes::LEAF, |it| it.inner),
        );
    }
}

#[test]
fn every_rpc_has_a_row_with_a_right_and_limits() {
    let services: Vec<_> = PROTOCOL
        .file
        .iter()
        .flat_map(|file| &file.service)
        .collect();
    assert_eq!(services.len(), 5);
    for service in services {
        for method in &service.method {
            let path = format!("/kvindex.v1.{}/{}", service.name(), method.name());
            let row = CALLS
                .iter()
                .find(|call| call.rpc == Some(&path))
                .expect(&path);
            assert!(
                row.grpc.is_some() && !row.spec.kind.rights().is_empty(),
                "{path}"
            );
            assert_eq!(row.spec.kind == Watch, method.server_streaming(), "{path}");
            assert_limited(method.input_type(), row.spec.shape);
        }
    }
}
