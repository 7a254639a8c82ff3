//! Envelope of the messages between nodes: protocol version, cluster, sender, receiver and shard. A request from
//! another cluster or for another node is rejected before its body is decoded, because processing it could damage data.
//!
//! Request, little-endian: version (u8), cluster (u128), sender (u64), receiver (u64), shard (u16), [`Request`] as
//! msgpack.
//! Response: version (u8), then 0 and [`Response`] as msgpack, or 1 and the reason for the rejection as text.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use serde::{Deserialize, Serialize};
use std::fmt;

use super::ids::{NodeId, ShardId};
use super::wire::{Request, Response};

const VERSION: u8 = 1;
const HEADER_BYTES: usize = 1 + 16 + 8 + 8 + 2;

/// Id of a cluster, chosen at random when the cluster is created.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Default, Serialize, Deserialize,
)]
pub struct ClusterId(pub u128);

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

/// Origin of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Envelope {
    pub(crate) cluster: ClusterId,
    pub(crate) from: NodeId,
    pub(crate) shard: ShardId,
}

/// Why a request is rejected. Each message states the remedy.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// Too short, or the body cannot be decoded.
    #[error("not a message of a kvindex node")]
    Malformed,
    /// This node has not joined a cluster yet.
    #[error(
        "this node has not joined a cluster yet; it joins once it reaches a member in its list of peers"
    )]
    NotJoined,
    /// Sent with another protocol version.
    #[error(
        "the message has version {theirs}, this node supports version {VERSION}: upgrade this node"
    )]
    Version {
        /// Protocol version of the message.
        theirs: u8,
    },
    /// Sent by a node of another cluster.
    #[error(
        "this node belongs to cluster {ours}, the caller to {theirs}: correct the caller's list of peers, or empty \
         its data directory to let it join this cluster"
    )]
    OtherCluster {
        /// Cluster of this node.
        ours: ClusterId,
        /// Cluster of the sender.
        theirs: ClusterId,
    },
    /// Addressed to another node.
    #[error(
        "this is {ours}, but the request is for {wanted}: two nodes share an address, or a node rejoined with a new \
         id; remove the old id from the cluster"
    )]
    OtherNode {
        /// Id of this node.
        ours: NodeId,
        /// Id that the request is addressed to.
        wanted: NodeId,
    },
    /// Sent under this node's own id.
    #[error(
        "the caller is also {0}: its data directory is a copy of this node's; empty the caller's data directory"
    )]
    SameNode(NodeId),
    /// The shard does not exist.
    #[error(
        "this node has {shards} shards, but the request is for {asked}: use the same shard count on all nodes"
    )]
    NoShard {
        /// Number of shards on this node.
        shards: u16,
        /// The requested shard.
        asked: ShardId,
    },
}

/// Why a response cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ReplyError {
    #[error("refused: {0}")]
    Refused(String),
    #[error("the response cannot be decoded")]
    Unreadable,
    #[error(
        "the response has version {0}, this node supports version {VERSION}: upgrade this node"
    )]
    Version(u8),
}

/// A decoded request.
#[derive(Debug)]
pub(crate) struct DecodedRequest {
    pub(crate) from: NodeId,
    pub(crate) shard: ShardId,
    pub(crate) request: Request,
}

impl Envelope {
    pub(crate) fn encode_request(&self, to: NodeId, request: &Request) -> Bytes {
        let mut bytes = BytesMut::with_capacity(HEADER_BYTES + 64);
        bytes.put_u8(VERSION);
        bytes.put_u128_le(self.cluster.0);
        bytes.put_u64_le(self.from.0);
        bytes.put_u64_le(to.0);
        bytes.put_u16_le(self.shard.0);
        write(bytes, request)
    }

    /// Decodes a request. Rejects it if it is not addressed to `me` in this cluster.
    pub(crate) fn decode_request(
        cluster: ClusterId,
        me: NodeId,
        shards: u16,
        bytes: &[u8],
    ) -> Result<DecodedRequest, Refusal> {
        let Some((mut head, body)) = bytes.split_at_checked(HEADER_BYTES) else {
            return Err(Refusal::Malformed);
        };
        let theirs = head.get_u8();
        if theirs != VERSION {
            return Err(Refusal::Version { theirs });
        }
        let other = ClusterId(head.get_u128_le());
        let from = NodeId(head.get_u64_le());
        let to = NodeId(head.get_u64_le());
        let shard = ShardId(head.get_u16_le());
        if other != cluster {
            return Err(Refusal::OtherCluster {
                ours: cluster,
                theirs: other,
            });
        }
        if to != me {
            return Err(Refusal::OtherNode {
                ours: me,
                wanted: to,
            });
        }
        if from == me {
            return Err(Refusal::SameNode(me));
        }
        if shard.0 >= shards {
            return Err(Refusal::NoShard {
                shards,
                asked: shard,
            });
        }
        let request = rmp_serde::from_slice(body).map_err(|_| Refusal::Malformed)?;
        Ok(DecodedRequest {
            from,
            shard,
            request,
        })
    }

    pub(crate) fn encode_response(answer: &Result<Response, Refusal>) -> Bytes {
        let mut bytes = BytesMut::with_capacity(64);
        bytes.put_u8(VERSION);
        match answer {
            Ok(response) => {
                bytes.put_u8(0);
                write(bytes, response)
            }
            Err(refusal) => {
                bytes.put_u8(1);
                bytes.put_slice(refusal.to_string().as_bytes());
                bytes.freeze()
            }
        }
    }

    pub(crate) fn decode_response(bytes: &[u8]) -> Result<Response, ReplyError> {
        match bytes {
            [VERSION, 0, body @ ..] => {
                rmp_serde::from_slice(body).map_err(|_| ReplyError::Unreadable)
            }
            [VERSION, 1, text @ ..] => Err(ReplyError::Refused(
                String::from_utf8_lossy(text).into_owned(),
            )),
            [version, ..] if *version > VERSION => Err(ReplyError::Version(*version)),
            _ => Err(ReplyError::Unreadable),
        }
    }
}

/// Encodes `message`. The result is ignored because writing to memory does not fail and msgpack can represent all
/// values of these types.
fn write(bytes: BytesMut, message: &impl Serialize) -> Bytes {
    let mut writer = bytes.writer();
    let _ = rmp_serde::encode::write(&mut writer, message);
    writer.into_inner().freeze()
}
