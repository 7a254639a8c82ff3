//! Messages and services of kvindex, generated from the `.proto` files:
//!
//! - [`v1`]: the public API. The feature `server` adds JSON (serde) and OpenAPI schemas (utoipa).
//! - [`peer`]: the protocol between the nodes of a cluster.
//! - [`dialects`]: gRPC calls of other indexers that kvindex supports.

#[cfg(feature = "server")]
mod base64_bytes;
mod codes;
mod encoded;
#[cfg(feature = "server")]
mod json_words;
mod lengths;
mod words;

pub use codes::{code_name, parse_code};
pub use encoded::Encoded;

/// Package `kvindex.v1`.
#[allow(
    missing_docs,
    clippy::all,
    clippy::semicolon_if_nothing_returned,
    unreachable_pub
)]
pub mod v1 {
    pub use crate::lengths::StreamLength;
    tonic::include_proto!("kvindex.v1");
}

/// Protocol between the nodes of a cluster. Private to them.
pub mod peer {
    /// Package `kvindex.peer.v1`.
    #[allow(
        missing_docs,
        clippy::all,
        clippy::semicolon_if_nothing_returned,
        unreachable_pub
    )]
    pub mod v1 {
        tonic::include_proto!("kvindex.peer.v1");
    }
}

/// gRPC calls of other indexers, with their names and field numbers.
pub mod dialects {
    /// Package `kv_indexer.v1`, defined by SGLang.
    #[allow(
        missing_docs,
        clippy::all,
        clippy::semicolon_if_nothing_returned,
        unreachable_pub
    )]
    pub mod sglang {
        tonic::include_proto!("kv_indexer.v1");
    }
}

/// The files of package `kvindex.v1` with their comments, as an encoded `google.protobuf.FileDescriptorSet`.
pub const FILE_DESCRIPTOR_SET: &[u8] = tonic::include_file_descriptor_set!("kvindex.v1");

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::dialects::sglang::{
        ExternalKvPrefixMatch, MatchExternalKvPrefixRequest, MatchExternalKvPrefixResponse,
    };
    use super::peer::v1::{PeerReply, PeerRequest};
    use prost::Message;

    /// Nodes of two releases exchange these messages during a rolling upgrade, so the encoding must not change.
    #[test]
    fn peer_message_encoding_is_unchanged() {
        let request = PeerRequest { body: "ab".into() };
        assert_eq!(request.encode_to_vec(), b"\x0a\x02ab");
        assert_eq!(PeerRequest::decode(&b"\x0a\x02ab"[..]).unwrap(), request);
        assert_eq!(
            PeerReply { body: "ab".into() }.encode_to_vec(),
            b"\x0a\x02ab"
        );
    }

    /// SGLang's router sends and reads these messages, so the encoding must not change.
    #[test]
    fn sglang_message_encoding_is_unchanged() {
        let asked = MatchExternalKvPrefixRequest {
            hashes: vec![-1, 2],
            max_blocks: 3,
        };
        let hashes = [[0xff; 8], [2, 0, 0, 0, 0, 0, 0, 0]].concat();
        assert_eq!(
            asked.encode_to_vec(),
            [&[0x0a, 16][..], &hashes, &[0x10, 3]].concat()
        );
        let matched = ExternalKvPrefixMatch {
            worker_address: "a".into(),
            matched_prefix_blocks: 4,
            worker_id: "w".into(),
        };
        let answer = MatchExternalKvPrefixResponse {
            matches: vec![matched],
            best_prefix_blocks: 4,
            blocks_read: 5,
        };
        let matched = b"\x0a\x01a\x10\x04\x1a\x01w";
        assert_eq!(
            answer.encode_to_vec(),
            [&[0x0a, 8][..], matched, &[0x10, 4, 0x18, 5]].concat()
        );
    }
}
