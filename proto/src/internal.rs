//! Items that only kvindex's own node needs. They may change in any release.

pub use crate::encoded::Encoded;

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
        include!("generated/kvindex.peer.v1.rs");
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
        include!("generated/kv_indexer.v1.rs");
    }
}

#[cfg(test)]
mod tests {
    use super::dialects::sglang::{
        ExternalKvPrefixMatch, MatchExternalKvPrefixRequest, MatchExternalKvPrefixResponse,
    };
    use super::peer::v1::{PeerReply, PeerRequest};
    use prost::Message;

    /// Nodes of two releases exchange these messages during a rolling upgrade, so the encoding must
    /// not change.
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
