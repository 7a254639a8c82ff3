//! The envelope of all messages between nodes: those of the shards, and those of the host
//! application. A request from another cluster or for another node is rejected before its body is
//! decoded, because processing it could damage data.
//!
//! A request is the format version (u8), its [`Envelope`], and its body as msgpack. Numbers are
//! little-endian:
//!
//! | envelope | bytes |
//! |---|---|
//! | `AnyNode` | 0 |
//! | `Member` | 1, cluster (u128) |
//! | `Shard` | 2, cluster (u128), sender (u64), receiver (u64), shard (u16) |
//!
//! A response is the format version, then 0 and its body as msgpack, or 1 and the reason for the
//! rejection as text.
//!
//! A body's fields have names, so a node skips those that it does not know. A release may therefore
//! add a field with `#[serde(default)]`, without a new version. Log entries travel inside a body as
//! bytes, in their own format.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::replication::cluster_id::ClusterId;
use crate::replication::ids::{NodeId, NodeIdentity, ShardId};

const VERSION: u8 = 1;

const FOR_ANY_NODE: u8 = 0;
const FOR_MEMBER: u8 = 1;
const FOR_SHARD: u8 = 2;

const ANSWERED: u8 = 0;
const REFUSED: u8 = 1;

/// Initial capacity of a message buffer in bytes, enough for a heartbeat.
const SMALL_MESSAGE_BYTES: usize = 128;

/// The replica of a shard that sends a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ShardSender {
    /// Cluster of the sending node.
    pub cluster: ClusterId,
    /// Id of the sending node.
    pub from: NodeId,
    /// Shard of the sending and the receiving replica.
    pub shard: ShardId,
}

/// States which nodes may process a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Envelope {
    /// Any node, even one that belongs to another cluster or to none. The host application defines
    /// the body.
    AnyNode,
    /// Every member of this cluster. The host application defines the body.
    Member(ClusterId),
    /// One replica of a shard. `ReplicaInternals::handle` processes the request.
    Shard {
        /// The sending replica.
        sender: ShardSender,
        /// Node of the receiving replica.
        to: NodeId,
    },
}

/// Why a request is rejected. Each message states the remedy.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The request does not start with an envelope.
    #[error("not a message of a kvindex node; check the address")]
    Malformed,
    /// The body cannot be decoded. Contains the decoder's error.
    #[error("the message cannot be read: {0}; check that both nodes run a release of kvindex")]
    UnreadableBody(String),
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
    /// Addressed to a node that had this address earlier.
    #[error(
        "this is {ours}, but the request is for {wanted}, which had this address before; the cluster removes that id \
         by itself"
    )]
    ReplacedNode {
        /// Id of this node.
        ours: NodeId,
        /// Id that the request is addressed to.
        wanted: NodeId,
    },
    /// Addressed to a node that joined later than this one.
    #[error(
        "this is {ours}, but the request is for {wanted}: its name leads here, or two nodes share an address; \
         if this lasts, give each its own cluster.advertise"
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
pub enum ReplyError {
    /// The receiver rejected the request without processing it. Contains the text of its
    /// [`Refusal`].
    #[error("refused: {0}")]
    Refused(String),
    /// The bytes are not the expected kind of response.
    #[error("the response cannot be decoded; check that the address is that of a kvindex node")]
    Unreadable,
    /// The response has this newer format version.
    #[error(
        "the response has version {0}, this node supports version {VERSION}: upgrade this node"
    )]
    Version(u8),
}

impl Envelope {
    /// Encodes a request with this envelope.
    #[must_use]
    pub fn encode_request(self, body: &impl Serialize) -> Bytes {
        let mut bytes = new_message();
        match self {
            Self::AnyNode => bytes.put_u8(FOR_ANY_NODE),
            Self::Member(cluster) => {
                bytes.put_u8(FOR_MEMBER);
                bytes.put_u128_le(cluster.0);
            }
            Self::Shard { sender, to } => {
                bytes.put_u8(FOR_SHARD);
                bytes.put_u128_le(sender.cluster.0);
                bytes.put_u64_le(sender.from.0);
                bytes.put_u64_le(to.0);
                bytes.put_u16_le(sender.shard.0);
            }
        }
        write(bytes, body)
    }

    /// Removes an envelope from the start of `bytes`. Returns `None` if there is none.
    fn take(bytes: &mut &[u8]) -> Option<Self> {
        match bytes.try_get_u8().ok()? {
            FOR_ANY_NODE => Some(Self::AnyNode),
            FOR_MEMBER => Some(Self::Member(ClusterId(bytes.try_get_u128_le().ok()?))),
            FOR_SHARD => {
                let cluster = ClusterId(bytes.try_get_u128_le().ok()?);
                let from = NodeId(bytes.try_get_u64_le().ok()?);
                let to = NodeId(bytes.try_get_u64_le().ok()?);
                let shard = ShardId(bytes.try_get_u16_le().ok()?);
                let sender = ShardSender {
                    cluster,
                    from,
                    shard,
                };
                Some(Self::Shard { sender, to })
            }
            _ => None,
        }
    }

    /// Checks that `receiver` may process the request.
    fn check(self, receiver: Option<NodeIdentity>) -> Result<(), Refusal> {
        let theirs = match self {
            Self::AnyNode => return Ok(()),
            Self::Member(cluster) => cluster,
            Self::Shard { sender, .. } => sender.cluster,
        };
        let receiver = receiver.ok_or(Refusal::NotJoined)?;
        if theirs != receiver.cluster {
            return Err(Refusal::OtherCluster {
                ours: receiver.cluster,
                theirs,
            });
        }
        let Self::Shard { sender, to } = self else {
            return Ok(());
        };
        // Node ids ascend, and the cluster removes a node when it accepts a new one at the same
        // address. So a request for a lower id is for the node that this one replaced.
        if to < receiver.node {
            return Err(Refusal::ReplacedNode {
                ours: receiver.node,
                wanted: to,
            });
        }
        if to > receiver.node {
            return Err(Refusal::OtherNode {
                ours: receiver.node,
                wanted: to,
            });
        }
        if sender.from == receiver.node {
            return Err(Refusal::SameNode(receiver.node));
        }
        Ok(())
    }
}

/// A received request whose body is not decoded yet.
#[derive(Debug, Clone, Copy)]
pub struct ReceivedRequest<'a> {
    envelope: Envelope,
    body: &'a [u8],
}

impl<'a> ReceivedRequest<'a> {
    /// Reads the envelope of a request.
    ///
    /// # Errors
    /// Returns an error if the bytes do not start with an envelope of this program's format
    /// version.
    pub fn parse(bytes: &'a [u8]) -> Result<Self, Refusal> {
        let mut body = match bytes {
            [VERSION, rest @ ..] => rest,
            [theirs, ..] if *theirs > VERSION => return Err(Refusal::Version { theirs: *theirs }),
            _ => return Err(Refusal::Malformed),
        };
        let envelope = Envelope::take(&mut body).ok_or(Refusal::Malformed)?;
        Ok(Self { envelope, body })
    }

    /// Returns the envelope of the request.
    #[must_use]
    pub fn envelope(&self) -> Envelope {
        self.envelope
    }

    /// Decodes the body for `receiver`, which is `None` on a node that has not joined a cluster.
    ///
    /// # Errors
    /// Returns an error if the request is not addressed to `receiver`, or if the body is not a `T`.
    pub fn body_for<T: DeserializeOwned>(
        &self,
        receiver: Option<NodeIdentity>,
    ) -> Result<T, Refusal> {
        self.envelope.check(receiver)?;
        rmp_serde::from_slice(self.body).map_err(|error| Refusal::UnreadableBody(error.to_string()))
    }
}

impl Refusal {
    /// Encodes the response to a rejected request.
    #[must_use]
    pub fn to_response(&self) -> Bytes {
        let mut bytes = new_message();
        bytes.put_u8(REFUSED);
        bytes.put_slice(self.to_string().as_bytes());
        bytes.freeze()
    }
}

/// Encodes the response to a processed request.
#[must_use]
pub fn encode_response(body: &impl Serialize) -> Bytes {
    let mut bytes = new_message();
    bytes.put_u8(ANSWERED);
    write(bytes, body)
}

/// Returns true if a response is a [`Refusal`].
#[must_use]
pub fn is_refusal(response: &[u8]) -> bool {
    response.starts_with(&[VERSION, REFUSED])
}

/// Returns the body of a response.
///
/// # Errors
/// Returns an error if the request was rejected, or if the body is not a `T`.
pub fn decode_response<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, ReplyError> {
    match bytes {
        [VERSION, ANSWERED, body @ ..] => {
            rmp_serde::from_slice(body).map_err(|_| ReplyError::Unreadable)
        }
        [VERSION, REFUSED, text @ ..] => Err(ReplyError::Refused(
            String::from_utf8_lossy(text).into_owned(),
        )),
        [version, ..] if *version > VERSION => Err(ReplyError::Version(*version)),
        _ => Err(ReplyError::Unreadable),
    }
}

/// Returns a buffer that contains the format version.
fn new_message() -> BytesMut {
    let mut bytes = BytesMut::with_capacity(SMALL_MESSAGE_BYTES);
    bytes.put_u8(VERSION);
    bytes
}

/// Appends `message` to `bytes` as msgpack. Encoding errors are ignored because writing to memory
/// does not fail and msgpack can represent all request and response types.
fn write(bytes: BytesMut, message: &impl Serialize) -> Bytes {
    let mut writer = bytes.writer();
    let _ = rmp_serde::encode::write_named(&mut writer, message);
    writer.into_inner().freeze()
}

#[cfg(test)]
mod tests {
    use super::*;

    const RECEIVER: NodeIdentity = NodeIdentity {
        cluster: ClusterId(7),
        node: NodeId(2),
        shards: 8,
    };

    /// Returns one envelope of each kind, from a node of `cluster` to [`RECEIVER`].
    fn envelopes(cluster: ClusterId) -> [Envelope; 3] {
        let sender = ShardSender {
            cluster,
            from: NodeId(1),
            shard: ShardId(3),
        };
        let to = RECEIVER.node;
        [
            Envelope::AnyNode,
            Envelope::Member(cluster),
            Envelope::Shard { sender, to },
        ]
    }

    fn receive(bytes: &[u8], receiver: Option<NodeIdentity>) -> Result<String, Refusal> {
        ReceivedRequest::parse(bytes)?.body_for(receiver)
    }

    #[test]
    fn every_kind_of_request_has_the_one_format_version() {
        for envelope in envelopes(RECEIVER.cluster) {
            let mut bytes = envelope.encode_request(&"body").to_vec();
            assert_eq!(ReceivedRequest::parse(&bytes).unwrap().envelope(), envelope);
            assert_eq!(receive(&bytes, Some(RECEIVER)).unwrap(), "body");
            for end in 0..bytes.len() {
                assert!(receive(&bytes[..end], Some(RECEIVER)).is_err());
            }
            bytes[0] = 9;
            let refusal = receive(&bytes, Some(RECEIVER)).unwrap_err().to_string();
            assert!(
                refusal.contains("has version 9, this node supports version 1: upgrade this node")
            );
        }
    }

    #[test]
    fn only_requests_for_any_node_reach_a_node_outside_the_cluster() {
        let theirs = ClusterId(8);
        let [for_any_node, for_members @ ..] = envelopes(theirs);
        let bytes = for_any_node.encode_request(&"body");
        assert!(receive(&bytes, None).is_ok());
        assert!(receive(&bytes, Some(RECEIVER)).is_ok());
        for envelope in for_members {
            let bytes = envelope.encode_request(&"body");
            let ours = RECEIVER.cluster;
            assert_eq!(receive(&bytes, None), Err(Refusal::NotJoined));
            assert_eq!(
                receive(&bytes, Some(RECEIVER)),
                Err(Refusal::OtherCluster { ours, theirs })
            );
        }
    }

    #[test]
    fn recovered_cluster_refuses_its_former_members() {
        let theirs = RECEIVER.cluster;
        let ours = theirs.successor(1);
        let survivor = NodeIdentity {
            cluster: ours,
            ..RECEIVER
        };
        let [_, for_members @ ..] = envelopes(theirs);
        for envelope in for_members {
            let received = receive(&envelope.encode_request(&"body"), Some(survivor));
            assert_eq!(received, Err(Refusal::OtherCluster { ours, theirs }));
        }
    }

    #[test]
    fn errors_for_foreign_bytes_name_a_remedy() {
        let error = |bytes: &[u8]| receive(bytes, None).unwrap_err().to_string();
        assert!(error(&[0, 1, 2]).contains("check the address"));
        assert!(error(&[VERSION, 77]).contains("check the address"));
        assert!(error(&[VERSION, FOR_ANY_NODE, 0xc1]).contains("cannot be read"));
    }
}
