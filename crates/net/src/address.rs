//! Parses and formats `host:port` addresses of the configuration, of other nodes and of engines,
//! and decides which addresses may be announced to other machines.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr, SocketAddr, SocketAddrV6};

/// A host: an IP address, a link-local address with its interface, or a name.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Host {
    /// An IP address. IPv4-mapped IPv6 addresses are stored as IPv4.
    Ip(IpAddr),
    /// A link-local address and its interface, by name or number.
    Zoned(Ipv6Addr, String),
    /// A host name.
    Name(String),
}

/// A socket address: `host:port`.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct HostPort {
    /// The host.
    pub host: Host,
    /// The port.
    pub port: u16,
}

/// Why a text is not a valid address. The messages continue a sentence whose subject is the text.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum AddressError {
    /// The text is empty.
    #[error("is empty")]
    Empty,
    /// The port is missing.
    #[error("has no port; write host:port")]
    NoPort,
    /// The port is not a number from 0 to 65535.
    #[error("needs a port from 0 to 65535 after the last colon")]
    BadPort,
    /// The brackets are unbalanced, or do not contain an IPv6 address.
    #[error("has no valid IPv6 address in brackets")]
    BadBrackets,
    /// An IPv6 address with a port needs brackets.
    #[error("needs brackets around the IPv6 address, as in [fd00::7]:9590")]
    Unbracketed,
    /// Only link-local addresses have an interface.
    #[error("has an interface (%), which only link-local addresses can have")]
    ZoneNotNeeded,
    /// The host is neither an IP address nor a valid name.
    #[error("is neither an IP address nor a host name")]
    BadHost,
}

/// Maximum length of a DNS name.
const MAX_NAME: usize = 253;

impl Host {
    /// Parses a host without a port; IPv6 with or without brackets.
    ///
    /// # Errors
    /// Returns an error if the text is neither an IP address nor a name.
    pub fn parse(text: &str) -> Result<Self, AddressError> {
        if let Some(inner) = text.strip_prefix('[') {
            return Self::v6(inner.strip_suffix(']').ok_or(AddressError::BadBrackets)?);
        }
        if text.contains(':') {
            return Self::v6(text);
        }
        match text.parse::<IpAddr>() {
            Ok(ip) => Ok(Self::Ip(ip)),
            Err(_) if is_name(text) => Ok(Self::Name(text.to_owned())),
            Err(_) => Err(AddressError::BadHost),
        }
    }

    fn v6(text: &str) -> Result<Self, AddressError> {
        let (text, zone) = match text.split_once('%') {
            Some((text, zone)) => (text, Some(zone)),
            None => (text, None),
        };
        let ip: Ipv6Addr = text.parse().map_err(|_| AddressError::BadBrackets)?;
        match zone {
            None => Ok(Self::Ip(IpAddr::V6(ip).to_canonical())),
            Some(_) if !ip.is_unicast_link_local() => Err(AddressError::ZoneNotNeeded),
            Some(zone) if is_zone(zone) => Ok(Self::Zoned(ip, zone.to_owned())),
            Some(_) => Err(AddressError::BadHost),
        }
    }

    /// Returns the IP address; `None` for a name.
    #[must_use]
    pub fn ip(&self) -> Option<IpAddr> {
        match self {
            Self::Ip(ip) => Some(*ip),
            Self::Zoned(ip, _) => Some(IpAddr::V6(*ip)),
            Self::Name(_) => None,
        }
    }

    /// Formats the host for the resolver: without brackets, with the interface.
    pub fn lookup_name(&self) -> String {
        match self {
            Self::Ip(ip) => ip.to_string(),
            Self::Zoned(ip, zone) => format!("{ip}%{zone}"),
            Self::Name(name) => name.clone(),
        }
    }
}

impl HostPort {
    /// Parses `host:port`.
    ///
    /// # Errors
    /// Returns an error if a part is missing or malformed.
    pub fn parse(text: &str) -> Result<Self, AddressError> {
        let (host, port) = split(text)?;
        match port {
            Some(port) => Ok(Self { host, port }),
            // Without brackets, `fd00::7:9590` parses as an IPv6 address with no port. Its last
            // group may be meant as the port, so ask for brackets.
            None if matches!(host, Host::Ip(IpAddr::V6(_))) && !text.starts_with('[') => {
                Err(AddressError::Unbracketed)
            }
            None => Err(AddressError::NoPort),
        }
    }

    /// Parses `host:port`, or a host alone, which gets the port `port`.
    ///
    /// # Errors
    /// Returns an error if a part is malformed.
    pub fn parse_or(text: &str, port: u16) -> Result<Self, AddressError> {
        let (host, explicit_port) = split(text)?;
        Ok(Self {
            host,
            port: explicit_port.unwrap_or(port),
        })
    }

    /// Like [`Self::parse_or`], and also accepts `http://host:port/`.
    pub fn from_http_url(text: &str, port: u16) -> Result<Self, AddressError> {
        Self::parse_or(
            text.trim_start_matches("http://").trim_end_matches('/'),
            port,
        )
    }

    /// Returns the socket address. Looks up the number of the interface of a link-local address.
    ///
    /// # Errors
    /// Returns an error if the host is a name other than `localhost`, or this machine does not have
    /// the interface.
    pub fn socket_addr(&self) -> std::io::Result<SocketAddr> {
        match &self.host {
            Host::Ip(ip) => Ok(SocketAddr::new(*ip, self.port)),
            Host::Zoned(ip, zone) => {
                Ok(SocketAddrV6::new(*ip, self.port, 0, interface_index(zone)?).into())
            }
            Host::Name(name) if name.eq_ignore_ascii_case("localhost") => {
                Ok((std::net::Ipv4Addr::LOCALHOST, self.port).into())
            }
            Host::Name(name) => Err(std::io::Error::other(format!(
                "is the name {name:?}, not an address of this machine"
            ))),
        }
    }
}

/// Splits a text into host and optional port.
fn split(text: &str) -> Result<(Host, Option<u16>), AddressError> {
    if text.is_empty() {
        return Err(AddressError::Empty);
    }
    let port = |text: &str| {
        // Check for digits first, because `parse` accepts a sign.
        let digits = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
        digits
            .then(|| text.parse::<u16>().ok())
            .flatten()
            .ok_or(AddressError::BadPort)
    };
    if text.starts_with('[') {
        let end = text.find(']').ok_or(AddressError::BadBrackets)?;
        let (host, rest) = text.split_at(end + 1);
        let host = Host::parse(host)?;
        return match rest.strip_prefix(':') {
            Some(rest) => Ok((host, Some(port(rest)?))),
            None if rest.is_empty() => Ok((host, None)),
            None => Err(AddressError::BadPort),
        };
    }
    match text.split_once(':') {
        None => Ok((Host::parse(text)?, None)),
        Some((_, rest)) if rest.contains(':') => Ok((Host::parse(text)?, None)),
        Some((host, rest)) => Ok((Host::parse(host)?, Some(port(rest)?))),
    }
}

fn is_zone(zone: &str) -> bool {
    // Interface names have at most 15 bytes.
    let fits = (1..=15).contains(&zone.len());
    fits && zone
        .bytes()
        .all(|byte| byte.is_ascii_graphic() && !matches!(byte, b'[' | b']' | b'%' | b'/'))
}

fn is_name(text: &str) -> bool {
    let name = text.strip_suffix('.').unwrap_or(text);
    let label = |label: &str| {
        let inner = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
        (1..=63).contains(&label.len()) && label.bytes().all(inner)
    };
    // No top-level domain is a number, so `10.0.0.300` is a mistyped address.
    let last_is_number = name
        .rsplit('.')
        .next()
        .is_some_and(|last| last.bytes().all(|byte| byte.is_ascii_digit()));
    name.len() <= MAX_NAME && !last_is_number && name.split('.').all(label)
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ip(IpAddr::V4(ip)) => write!(f, "{ip}"),
            Self::Ip(IpAddr::V6(ip)) => write!(f, "[{ip}]"),
            Self::Zoned(ip, zone) => write!(f, "[{ip}%{zone}]"),
            Self::Name(name) => f.write_str(name),
        }
    }
}

impl fmt::Display for HostPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.host, self.port)
    }
}

impl From<SocketAddr> for HostPort {
    fn from(address: SocketAddr) -> Self {
        let address = canonical(address);
        let host = match address {
            SocketAddr::V6(v6) if v6.scope_id() != 0 => {
                Host::Zoned(*v6.ip(), v6.scope_id().to_string())
            }
            _ => Host::Ip(address.ip()),
        };
        Self {
            host,
            port: address.port(),
        }
    }
}

/// Converts an IPv4-mapped IPv6 address, as dual-stack sockets report IPv4 clients, to IPv4. Each
/// client then has one address.
#[must_use]
pub fn canonical(address: SocketAddr) -> SocketAddr {
    match address.ip().to_canonical() {
        IpAddr::V4(ip) => SocketAddr::new(ip.into(), address.port()),
        IpAddr::V6(_) => address,
    }
}

/// From where an address can be reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AddressScope {
    /// From other machines: global, private and unique local addresses.
    Routable,
    /// Only from this machine.
    Loopback,
    /// Only on one network link, with the name of the interface, which differs on each machine.
    LinkLocal,
    /// The unspecified address: listens on all addresses of a machine, cannot be connected to.
    Unspecified,
    /// A multicast group.
    Multicast,
}

impl AddressScope {
    /// Returns the scope of an IP address.
    #[must_use]
    pub fn from_ip(ip: IpAddr) -> Self {
        let ip = ip.to_canonical();
        let link_local = match ip {
            IpAddr::V4(ip) => ip.is_link_local() || ip.is_broadcast(),
            IpAddr::V6(ip) => ip.is_unicast_link_local(),
        };
        match ip {
            ip if ip.is_unspecified() => Self::Unspecified,
            ip if ip.is_loopback() => Self::Loopback,
            ip if ip.is_multicast() => Self::Multicast,
            _ if link_local => Self::LinkLocal,
            _ => Self::Routable,
        }
    }

    /// Returns the reason why an address must not be announced to other nodes; `None` if it may be.
    /// A loopback address may be announced if the scope of the node's `listener` is loopback too,
    /// because then all nodes run on this machine.
    #[must_use]
    pub fn why_not_advertisable(self, listener: Self) -> Option<&'static str> {
        match self {
            Self::Routable => None,
            Self::Loopback if listener == Self::Loopback => None,
            Self::Loopback => Some("is a loopback address, which other machines cannot reach"),
            Self::LinkLocal => Some(
                "is link-local: other machines can reach it only with the name of their own interface",
            ),
            Self::Unspecified => {
                Some("is a wildcard address, to which other machines cannot connect")
            }
            Self::Multicast => Some("is a multicast address"),
        }
    }
}

/// Returns the number of an interface, from its name or its number.
fn interface_index(zone: &str) -> std::io::Result<u32> {
    if let Ok(number) = zone.parse() {
        return Ok(number);
    }
    let found = if_addrs::get_if_addrs()?
        .into_iter()
        .find(|interface| interface.name == zone);
    let index = found.and_then(|interface| interface.index);
    index.ok_or_else(|| std::io::Error::other(format!("this machine has no interface {zone:?}")))
}

#[cfg(test)]
#[path = "address_test.rs"]
mod tests;
