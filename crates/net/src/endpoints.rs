//! ZeroMQ endpoints of engines: which side binds, and the ports of data-parallel ranks.
//!
//! An engine's publisher binds an endpoint that contains `*` or `::`, and *connects* to any other
//! TCP address. kvindex takes the opposite side. It connects to an endpoint that names a host. It
//! binds an endpoint with a wildcard host (`*`, `0.0.0.0`, `[::]`), and waits for the engine to
//! connect. With `bind+tcp://`, it binds one specific address of this machine.
//!
//! Engines always bind their replay socket, so kvindex always connects to it.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use super::address::{Host, HostPort};

/// Prefix of an address of this machine that kvindex binds.
const BIND: &str = "bind+";

/// An [`Endpoint`] is malformed, or unusable for its purpose. The message quotes it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidEndpoint(String);

/// A validated ZeroMQ endpoint for an engine's KV events.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Endpoint {
    /// `tcp://host:port` to connect to. The host is a name, an IPv4 address or a bracketed IPv6
    /// address.
    Tcp {
        /// Host of the engine.
        host: String,
        /// Port of the engine.
        port: u16,
    },
    /// `ipc://path` to connect to; engines always bind these.
    Local(String),
    /// Address to bind, for an engine that connects to it: `*`, or an IP address of this machine,
    /// IPv6 in brackets.
    Bind {
        /// Local address.
        host: String,
        /// Local port.
        port: u16,
    },
}

impl Endpoint {
    /// Parses the endpoint of a publisher. The error describes what is wrong.
    pub fn parse(text: &str) -> Result<Self, InvalidEndpoint> {
        if let Some(rest) = text.strip_prefix("ipc://") {
            return if rest.is_empty() {
                Err(InvalidEndpoint(format!(
                    "{text:?} has no path after the scheme"
                )))
            } else {
                Ok(Self::Local(text.into()))
            };
        }
        let (address, has_bind_prefix) = match text.strip_prefix(BIND) {
            Some(address) => (address, true),
            None => (text, false),
        };
        let Some((host, port)) = address
            .strip_prefix("tcp://")
            .and_then(|rest| rest.rsplit_once(':'))
        else {
            return Err(InvalidEndpoint(format!(
                "{text:?} must look like tcp://host:port, bind+tcp://address:port or ipc://path"
            )));
        };
        let port = match port.parse::<u16>() {
            Ok(port) if port > 0 => port,
            _ => {
                return Err(InvalidEndpoint(format!(
                    "{text:?}: the port must be a number from 1 to 65535"
                )));
            }
        };
        check_host(text, host)?;
        let host = host.to_owned();
        match (is_unspecified(&host), has_bind_prefix) {
            (true, _) => Ok(Self::Bind { host, port }),
            (false, false) => Ok(Self::Tcp { host, port }),
            (false, true) if parse_ip(&host).is_some() => Ok(Self::Bind { host, port }),
            (false, true) => Err(InvalidEndpoint(format!(
                "{text:?}: {host:?} is not an address to bind; use an IP address of this machine, or *"
            ))),
        }
    }

    /// Parses the endpoint of a replay socket, which engines always bind.
    pub fn parse_replay(text: &str) -> Result<Self, InvalidEndpoint> {
        match Self::parse(text)? {
            Self::Bind { .. } => Err(InvalidEndpoint(format!(
                "{text:?}: the engine always binds its replay socket, even if it connects to kvindex to publish; \
                 name the engine's host"
            ))),
            endpoint => Ok(endpoint),
        }
    }

    /// Returns the address in ZeroMQ's syntax.
    pub fn address(&self) -> String {
        match self {
            Self::Tcp { host, port } | Self::Bind { host, port } => format!("tcp://{host}:{port}"),
            Self::Local(text) => text.clone(),
        }
    }

    /// Returns a key that is equal for equal endpoints. Host names are case-insensitive, paths are
    /// not.
    pub fn dedup_key(&self) -> String {
        match self {
            Self::Tcp { .. } | Self::Bind { .. } => self.to_string().to_ascii_lowercase(),
            Self::Local(text) => text.clone(),
        }
    }

    /// Returns the host that kvindex connects to; `None` for a port or a path of its own machine.
    pub fn remote_host(text: &str) -> Option<Host> {
        match Self::parse(text) {
            Ok(Self::Tcp { host, .. }) => Host::parse(&host).ok(),
            _ => None,
        }
    }

    /// Returns the address that kvindex binds; `None` if it connects.
    pub fn bound_address(text: &str) -> Option<SocketAddr> {
        let Ok(Self::Bind { host, port }) = Self::parse(text) else {
            return None;
        };
        Some(SocketAddr::new(
            parse_ip(&host).unwrap_or(Ipv4Addr::UNSPECIFIED.into()),
            port,
        ))
    }

    /// Returns the host and port if kvindex connects to a host that is no IP address.
    pub fn dns_address(&self) -> Option<HostPort> {
        match self {
            Self::Tcp { host, port } => {
                let host = Host::parse(host).unwrap_or_else(|_| Host::Name(host.clone()));
                host.ip()
                    .is_none()
                    .then_some(HostPort { host, port: *port })
            }
            Self::Bind { .. } | Self::Local(_) => None,
        }
    }

    /// Returns the endpoint of rank `rank`, given rank 0's. Each rank uses the next TCP port, as in
    /// vLLM and SGLang.
    ///
    /// # Errors
    /// Returns an error if the port would be above 65535, or if the endpoint has no port and `rank`
    /// is not 0.
    pub fn for_rank(&self, rank: u32) -> Result<Self, InvalidEndpoint> {
        let port_of = |port: u16| {
            let number = u32::from(port) + rank;
            u16::try_from(number).map_err(|_| {
                InvalidEndpoint(format!(
                    "{self}: rank {rank} would need port {number}, the limit is 65535"
                ))
            })
        };
        match self {
            Self::Tcp { host, port } => Ok(Self::Tcp {
                host: host.clone(),
                port: port_of(*port)?,
            }),
            Self::Bind { host, port } => Ok(Self::Bind {
                host: host.clone(),
                port: port_of(*port)?,
            }),
            Self::Local(_) if rank == 0 => Ok(self.clone()),
            Self::Local(_) => Err(InvalidEndpoint(format!(
                "{self}: an ipc endpoint has only one rank; list the ranks in streams"
            ))),
        }
    }

    /// Returns true if kvindex binds the endpoint.
    pub fn binds(&self) -> bool {
        matches!(self, Self::Bind { .. })
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let needs_prefix = matches!(self, Self::Bind { host, .. } if !is_unspecified(host));
        write!(
            f,
            "{}{}",
            if needs_prefix { BIND } else { "" },
            self.address()
        )
    }
}

fn check_host(text: &str, host: &str) -> Result<(), InvalidEndpoint> {
    if host.is_empty() {
        return Err(InvalidEndpoint(format!(
            "{text:?} has no host; write * to let the engine connect to kvindex"
        )));
    }
    if host.contains(':') && !(host.starts_with('[') && host.ends_with(']')) {
        return Err(InvalidEndpoint(format!(
            "{text:?}: put an IPv6 address in brackets"
        )));
    }
    // Reject `*` inside a name. It would be treated as part of the name, and the lookup would be
    // retried forever.
    if host != "*"
        && host
            .chars()
            .any(|c| c.is_whitespace() || c.is_control() || matches!(c, '/' | '*'))
    {
        return Err(InvalidEndpoint(format!("{text:?}: {host:?} is not a host")));
    }
    Ok(())
}

fn parse_ip(host: &str) -> Option<IpAddr> {
    let bare = host
        .strip_prefix('[')
        .and_then(|rest| rest.strip_suffix(']'))
        .unwrap_or(host);
    bare.parse().ok()
}

fn is_unspecified(host: &str) -> bool {
    host == "*" || parse_ip(host).is_some_and(|address| address.is_unspecified())
}

#[cfg(test)]
#[path = "endpoints_test.rs"]
mod tests;
