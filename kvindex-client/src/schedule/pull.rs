//! The field of a request that makes vLLM fetch a prefix from a peer. Source: vLLM's
//! `kv_offload/tiering/p2p/manager.py`.

use kvindex_proto::v1;
use std::fmt::Write;

/// Returns the value of `kv_transfer_params`. No other running transfer may have the same
/// `transfer_id`.
pub(crate) fn transfer_params(source: &v1::PullSource, transfer_id: u64) -> String {
    let host = escape(&source.host);
    let port = source.port;
    format!(
        r#"{{"remote_kv_source":{{"kv_request_id":"kvindex-{transfer_id:016x}","remote_host":"{host}","remote_port":{port}}}}}"#
    )
}

/// Escapes text for use inside a JSON string.
fn escape(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        if matches!(character, '"' | '\\' | '\0'..='\x1f') {
            // Writing into memory does not fail.
            let _ = write!(escaped, "\\u{:04x}", u32::from(character));
        } else {
            escaped.push(character);
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_cannot_add_a_field() {
        let source = v1::PullSource {
            host: "a\",\\\n".into(),
            port: 5711,
            tokens: 64,
        };
        assert_eq!(
            transfer_params(&source, 255),
            r#"{"remote_kv_source":{"kv_request_id":"kvindex-00000000000000ff","remote_host":"a\u0022,\u005c\u000a","remote_port":5711}}"#
        );
    }
}
