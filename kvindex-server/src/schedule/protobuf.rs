//! Serializes public API messages as protobuf between nodes, for `#[serde(with = ..)]`. Protobuf
//! fields are numbered, so a node can skip unknown ones.

use bytes::Bytes;
use prost::Message;
use serde::de::Error;
use serde::{Deserialize, Deserializer, Serializer};

pub(super) fn serialize<S: Serializer>(
    message: &impl Message,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    serializer.serialize_bytes(&message.encode_to_vec())
}

pub(super) fn deserialize<'de, M: Message + Default, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<M, D::Error> {
    M::decode(Bytes::deserialize(deserializer)?).map_err(D::Error::custom)
}

/// Serializes a list of messages as protobuf.
pub(super) mod list {
    use super::{Bytes, Deserialize, Deserializer, Error, Message, Serializer};

    pub(crate) fn serialize<S: Serializer>(
        messages: &[impl Message],
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(
            messages
                .iter()
                .map(|message| Bytes::from(message.encode_to_vec())),
        )
    }

    pub(crate) fn deserialize<'de, M: Message + Default, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Vec<M>, D::Error> {
        let encoded = Vec::<Bytes>::deserialize(deserializer)?;
        let messages = encoded.into_iter().map(M::decode);
        messages.collect::<Result<_, _>>().map_err(D::Error::custom)
    }
}
