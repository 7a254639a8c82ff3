//! Hosts that a tenant's callers may register as engines. kvindex connects to registered endpoints
//! and shows the tenant the events it receives, so without this check a tenant could register
//! another tenant's engine.
//!
//! A tenant without a list may register no host. The opposite default would be insecure for every
//! operator who does not know about the list.
//!
//! A worker's `address` must be `host:port`, so a registration cannot add a path or a user to the
//! URL that a gateway calls.

use std::net::IpAddr;

use kvindex_net::Host;

/// Entry that stands for any host.
const WILDCARD: &str = "*";

/// A host pattern is malformed. The message quotes it, and states the accepted forms.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub(super) struct InvalidHostPattern(String);

/// One entry of a tenant's `engines` list in the access file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum HostPattern {
    /// Any host.
    All,
    /// Addresses whose first `bits` bits are those of `start`.
    Network { start: IpAddr, bits: u32 },
    /// The host with this name, in lower case.
    Name(String),
    /// Names with this suffix, in lower case and with the leading dot.
    Suffix(String),
}

impl HostPattern {
    /// Parses an entry.
    ///
    /// # Errors
    /// Returns a message that describes why the entry is invalid.
    pub(super) fn parse(text: &str) -> Result<Self, InvalidHostPattern> {
        if text == WILDCARD {
            return Ok(Self::All);
        }
        if let Some((start, bits)) = text.split_once('/') {
            return parse_network(text, start, bits);
        }
        let (name, is_suffix) = match text.strip_prefix("*.") {
            Some(rest) => (rest, true),
            None => (text, false),
        };
        match Host::parse(name) {
            Ok(Host::Ip(start)) if !is_suffix => Ok(Self::Network {
                start,
                bits: width(start),
            }),
            Ok(Host::Name(name)) if !is_number(&name) => {
                let name = normalize(&name);
                Ok(if is_suffix {
                    Self::Suffix(format!(".{name}"))
                } else {
                    Self::Name(name)
                })
            }
            _ => Err(InvalidHostPattern(format!(
                "{text:?} must be an address, a network such as 10.1.0.0/16, a name, *.suffix, or * for any host"
            ))),
        }
    }

    fn matches(&self, host: &Host) -> bool {
        match (self, host) {
            (Self::All, _) => true,
            (Self::Network { start, bits }, Host::Ip(ip)) => {
                width(*start) == width(*ip) && prefix_bits(*start, *bits) == prefix_bits(*ip, *bits)
            }
            (Self::Name(name), Host::Name(host_name)) => *name == normalize(host_name),
            (Self::Suffix(suffix), Host::Name(host_name)) => {
                normalize(host_name).ends_with(suffix.as_str())
            }
            _ => false,
        }
    }
}

/// Why a tenant may not register an engine on a host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ForbiddenHost {
    #[error("is a loopback, link-local or multicast address, which tenants may not register")]
    Local,
    #[error("is not among the tenant's engines (`engines` in [[tenants]] of the access file)")]
    NotListed,
}

/// Checks whether the entries allow a host.
///
/// # Errors
/// Returns the reason if the host is not allowed.
pub(super) fn check_host(engines: &[HostPattern], host: &Host) -> Result<(), ForbiddenHost> {
    if is_local(host) {
        return Err(ForbiddenHost::Local);
    }
    if engines.iter().any(|entry| entry.matches(host)) {
        return Ok(());
    }
    Err(ForbiddenHost::NotListed)
}

/// Returns whether a host is, or may resolve to, this machine or an address on its link.
fn is_local(host: &Host) -> bool {
    match host {
        Host::Ip(IpAddr::V4(ip)) => {
            ip.is_loopback() || ip.is_link_local() || ip.is_unspecified() || ip.is_multicast()
        }
        Host::Ip(IpAddr::V6(ip)) => {
            let embeds_ipv4 = ip.to_ipv4().is_some();
            ip.is_loopback()
                || ip.is_unicast_link_local()
                || ip.is_unspecified()
                || ip.is_multicast()
                || embeds_ipv4
        }
        Host::Zoned(..) => true,
        Host::Name(name) => {
            let name = normalize(name);
            name == "localhost" || name.ends_with(".localhost") || is_number(&name)
        }
    }
}

/// Returns whether the last part of a name is a number. Some resolvers read such names as
/// addresses: `127.1`, `0x7f000001`.
fn is_number(name: &str) -> bool {
    let last = name
        .trim_end_matches('.')
        .rsplit('.')
        .next()
        .unwrap_or_default();
    let hex = last.strip_prefix("0x").or_else(|| last.strip_prefix("0X"));
    let digits = |text: &str, digit: fn(&u8) -> bool| text.bytes().all(|byte| digit(&byte));
    digits(last, u8::is_ascii_digit) || hex.is_some_and(|hex| digits(hex, u8::is_ascii_hexdigit))
}

/// Normalizes a name for comparison: lower case, without a dot at the end.
fn normalize(name: &str) -> String {
    name.trim_end_matches('.').to_ascii_lowercase()
}

fn parse_network(text: &str, start: &str, bits: &str) -> Result<HostPattern, InvalidHostPattern> {
    let invalid = || {
        InvalidHostPattern(format!(
            "{text:?} must be a network such as 10.1.0.0/16 or fd00:1::/32"
        ))
    };
    let start: IpAddr = start.parse().map_err(|_| invalid())?;
    if matches!(start, IpAddr::V6(address) if address.to_ipv4_mapped().is_some()) {
        return Err(InvalidHostPattern(format!(
            "{text:?} is IPv4 written as IPv6; write it as IPv4, such as 10.1.0.0/16"
        )));
    }
    let bits = bits
        .parse()
        .ok()
        .filter(|bits| *bits <= width(start))
        .ok_or_else(invalid)?;
    if prefix_bits(start, bits) != prefix_bits(start, width(start)) {
        return Err(InvalidHostPattern(format!(
            "{text:?} has bits set after the first {bits}; write the network's first address"
        )));
    }
    Ok(HostPattern::Network { start, bits })
}

/// Returns the number of bits in an address.
fn width(ip: IpAddr) -> u32 {
    if ip.is_ipv4() { 32 } else { 128 }
}

/// Returns the first `bits` bits of an address, with the others set to zero.
fn prefix_bits(ip: IpAddr, bits: u32) -> u128 {
    let number = match ip {
        IpAddr::V4(ip) => u128::from(ip.to_bits()) << 96,
        IpAddr::V6(ip) => ip.to_bits(),
    };
    number & u128::MAX.checked_shl(128 - bits).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn allows(entries: &[&str], host: &str) -> bool {
        let entries: Vec<HostPattern> = entries
            .iter()
            .map(|entry| HostPattern::parse(entry).unwrap())
            .collect();
        // A host that cannot be parsed counts as refused, because endpoint validation would reject
        // it.
        Host::parse(host).is_ok_and(|host| check_host(&entries, &host).is_ok())
    }

    #[test]
    fn only_hosts_that_match_an_entry_are_admitted() {
        let entries = [
            "10.1.0.0/16",
            "fd00:1::/32",
            "192.0.2.7",
            "*.team-a.svc",
            "engine-1.example",
        ];
        for host in [
            "10.1.255.3",
            "[fd00:1:2::7]",
            "::ffff:10.1.0.1",
            "192.0.2.7",
            "w0.Team-A.svc",
            "w0.x.team-a.svc.",
            "ENGINE-1.example",
        ] {
            assert!(allows(&entries, host), "{host}");
        }
        for host in [
            "10.2.0.1",
            "fd00:2::7",
            "192.0.2.8",
            "team-a.svc",
            "evilteam-a.svc",
            "x.engine-1.example",
        ] {
            assert!(!allows(&entries, host), "{host}");
            assert!(!allows(&[], host), "{host}");
            assert!(allows(&["*"], host), "{host}");
        }
        assert!(allows(&["0.0.0.0/0"], "10.2.0.1") && !allows(&["0.0.0.0/0"], "fd00::1"));
        assert!(allows(&["::/0"], "fd00::1"));
    }

    #[test]
    fn local_and_special_addresses_are_never_admitted() {
        let entries = [
            "*",
            "0.0.0.0/0",
            "::/0",
            "127.0.0.0/8",
            "localhost",
            "*.localhost",
        ];
        for host in [
            "127.0.0.1",
            "127.9.9.9",
            "::1",
            "[::1]",
            "::ffff:127.0.0.1",
            "::127.0.0.1",
            "169.254.169.254",
            "fe80::1",
            "fe80::1%eth0",
            "0.0.0.0",
            "::",
            "224.0.0.1",
            "ff02::1",
            "localhost",
            "LOCALHOST.",
            "a.localhost",
            "127.1",
            "2130706433",
            "0x7f000001",
            "0x7f.1",
        ] {
            assert!(!allows(&entries, host), "{host}");
        }
    }

    #[test]
    fn invalid_or_ambiguous_entries_are_refused() {
        for text in [
            "::ffff:10.0.0.0/104",
            "",
            "10.1.0.0/33",
            "10.1.2.3/16",
            "10.1/16",
            "*.",
            "*.10.1",
            "*x.example",
            "a b",
            "tcp://a",
            "127.1",
        ] {
            assert!(HostPattern::parse(text).is_err(), "{text}");
        }
    }
}
