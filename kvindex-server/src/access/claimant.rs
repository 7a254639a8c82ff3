//! The identity to which the scheduler attributes what a caller claims, such as the reservation of
//! an engine for a request.

use serde::{Deserialize, Serialize};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr};

/// A token and the address from which it is used. This does not identify one client: several
/// gateways, or a gateway and an attacker, may have the same token and address.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(crate) struct Claimant {
    /// The token's name; `None` if the node has no access file.
    pub(crate) token: Option<String>,
    pub(crate) address: IpAddr,
}

impl Default for Claimant {
    /// Returns a client on this machine, without a token.
    fn default() -> Self {
        Self {
            token: None,
            address: Ipv4Addr::LOCALHOST.into(),
        }
    }
}

impl fmt::Display for Claimant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.token {
            Some(name) => write!(f, "token {name:?} at {}", self.address),
            None => write!(f, "client {}", self.address),
        }
    }
}
