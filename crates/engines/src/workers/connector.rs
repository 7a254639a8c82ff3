//! The KV connectors by which an engine sends KV to another engine.

use serde::{Deserialize, Serialize};
use strum::{EnumString, IntoStaticStr, VariantArray};

/// A protocol for moving KV between engines. If a prefill engine and a decode engine have several
/// in common, they use the first in this order.
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Serialize,
    Deserialize,
    EnumString,
    IntoStaticStr,
    VariantArray,
)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum Connector {
    /// vLLM's `NixlConnector`.
    Nixl,
    /// vLLM's `MooncakeConnector`.
    Mooncake,
    /// vLLM's `OffloadingConnector` with a `p2p` tier. Only this connector can pull a cached prefix
    /// from another engine.
    Offloading,
    /// SGLang's disaggregation, with any transfer backend.
    Sglang,
    /// A store that both engines use, such as LMCache. It needs no field in a request.
    SharedStore,
    /// A connector that kvindex does not know.
    Other,
}

impl Connector {
    /// Returns the word for flags and messages, such as `shared_store`.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }

    /// Returns the connector that a pair uses, given the connectors of its two engines. An empty
    /// list means unknown, and allows any connector of the other engine. Returns `None` if the
    /// lists have nothing in common, or both are empty.
    #[must_use]
    pub fn for_pair(prefill: &[Self], decode: &[Self]) -> Option<Self> {
        let allows = |list: &[Self], connector: &Self| list.is_empty() || list.contains(connector);
        prefill
            .iter()
            .chain(decode)
            .filter(|connector| allows(prefill, connector) && allows(decode, connector))
            .min()
            .copied()
    }
}
