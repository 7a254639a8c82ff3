//! Selects the address that this node announces to others if none is configured: the source address
//! that the kernel uses for outgoing packets, otherwise an address of an interface.

use std::net::{IpAddr, SocketAddr, UdpSocket};

use super::address::{AddressScope, HostPort};

/// No address was found at which other machines can reach this process.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct AdvertiseError(String);

/// IP version of the announced address.
#[derive(
    Debug,
    Clone,
    Copy,
    Default,
    PartialEq,
    Eq,
    strum::EnumString,
    strum::IntoStaticStr,
    strum::VariantArray,
)]
#[strum(serialize_all = "snake_case")]
pub enum IpFamily {
    /// IPv4 if available, otherwise IPv6.
    #[default]
    Any,
    /// Only IPv4.
    Ipv4,
    /// Only IPv6.
    Ipv6,
}

impl IpFamily {
    /// Returns the name of the family, as in the configuration.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }

    /// Returns true if the address belongs to the family.
    #[must_use]
    pub fn contains(self, ip: &IpAddr) -> bool {
        match self {
            Self::Any => true,
            Self::Ipv4 => ip.is_ipv4(),
            Self::Ipv6 => ip.is_ipv6(),
        }
    }
}

/// Targets for finding this machine's source address, taken from the ranges reserved for
/// documentation. No packet is sent: connecting a UDP socket only makes the kernel select a source
/// address.
const ROUTE_PROBE_TARGETS: [SocketAddr; 2] = [
    SocketAddr::new(IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 1)), 9),
    SocketAddr::new(
        IpAddr::V6(std::net::Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1)),
        9,
    ),
];

/// Returns an address of this machine at which others reach a listener on `bound`, which is an
/// unspecified address.
///
/// # Errors
/// Returns an error if the machine has no such address of the family. The text lists its addresses.
pub fn own_address(bound: IpAddr, family: IpFamily) -> Result<IpAddr, AdvertiseError> {
    let routed: Vec<IpAddr> = ROUTE_PROBE_TARGETS
        .into_iter()
        .filter_map(source_address_for)
        .collect();
    let interfaces = if_addrs::get_if_addrs().unwrap_or_default();
    let up: Vec<IpAddr> = interfaces
        .into_iter()
        .map(|interface| interface.ip())
        .collect();
    choose(&routed, &up, bound, family)
}

/// Returns the address that others use for a listener on `bound`: the configured one, with the
/// listener's port if it has none; otherwise `bound` or an address of this machine.
///
/// # Errors
/// Returns an error if there is no address that others can reach.
pub fn advertised_address(
    advertised: Option<&str>,
    bound: SocketAddr,
    family: IpFamily,
) -> Result<HostPort, AdvertiseError> {
    if let Some(text) = advertised {
        return HostPort::parse_or(text, bound.port())
            .map_err(|error| AdvertiseError(format!("{text:?} {error}")));
    }
    let bound = HostPort::from(bound);
    let Some(ip) = bound.host.ip() else {
        return Ok(bound);
    };
    let scope = AddressScope::from_ip(ip);
    if scope == AddressScope::Unspecified {
        return Ok(SocketAddr::new(own_address(ip, family)?, bound.port).into());
    }
    match scope.why_not_advertisable(scope) {
        None => Ok(bound),
        Some(reason) => Err(AdvertiseError(format!(
            "the listen address {bound} {reason}"
        ))),
    }
}

fn source_address_for(target: SocketAddr) -> Option<IpAddr> {
    let any: SocketAddr = if target.is_ipv4() {
        ([0; 4], 0).into()
    } else {
        ([0; 16], 0).into()
    };
    let socket = UdpSocket::bind(any).ok()?;
    socket.connect(target).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

/// Chooses the address to advertise. Prefers the kernel's source addresses, because on a machine
/// with bridges and tunnels they belong to the interface that leads to other machines.
fn choose(
    routed: &[IpAddr],
    interfaces: &[IpAddr],
    bound: IpAddr,
    family: IpFamily,
) -> Result<IpAddr, AdvertiseError> {
    let served = |ip: &IpAddr| bound.is_ipv6() || ip.is_ipv4();
    let reachable = |ip: &&IpAddr| {
        AddressScope::from_ip(**ip) == AddressScope::Routable && family.contains(ip) && served(ip)
    };
    let first = |all: &[IpAddr]| {
        let mut usable = all.iter().filter(reachable);
        let ipv4 = usable.clone().find(|ip| ip.is_ipv4());
        ipv4.or_else(|| usable.next()).copied()
    };
    let found = first(routed).or_else(|| first(interfaces));
    found.ok_or_else(|| {
        let wanted = match (family, bound) {
            (IpFamily::Ipv6, IpAddr::V4(_)) => {
                "server.ip_family is ipv6, but the node listens on IPv4 only".to_owned()
            }
            (IpFamily::Any, _) => "no interface has an address that others can reach".to_owned(),
            (family, _) => format!(
                "no interface has an {} address that others can reach",
                family.name()
            ),
        };
        let addresses: Vec<String> = interfaces.iter().map(ToString::to_string).collect();
        AdvertiseError(format!(
            "{wanted} (found: {})",
            if addresses.is_empty() {
                "none".to_owned()
            } else {
                addresses.join(", ")
            }
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_ips(text: &str) -> Vec<IpAddr> {
        text.split_whitespace()
            .map(|ip| ip.parse().unwrap())
            .collect()
    }

    #[test]
    fn routed_address_is_preferred() {
        let table = [
            // routed, interfaces, bound, family, chosen
            (
                "10.0.0.7 fd00::7",
                "127.0.0.1 172.17.0.1 10.0.0.7 fd00::7",
                "::",
                IpFamily::Any,
                "10.0.0.7",
            ),
            (
                "10.0.0.7 fd00::7",
                "10.0.0.7 fd00::7",
                "::",
                IpFamily::Ipv6,
                "fd00::7",
            ),
            (
                "10.0.0.7 fd00::7",
                "10.0.0.7 fd00::7",
                "0.0.0.0",
                IpFamily::Any,
                "10.0.0.7",
            ),
            (
                "fd00::7",
                "::1 fe80::1 fd00::7",
                "::",
                IpFamily::Any,
                "fd00::7",
            ),
            // No default route: use the address of an interface.
            (
                "",
                "127.0.0.1 169.254.3.3 10.1.0.1 10.2.0.1",
                "::",
                IpFamily::Any,
                "10.1.0.1",
            ),
            (
                "",
                "fe80::1 2001:db8::5",
                "::",
                IpFamily::Any,
                "2001:db8::5",
            ),
            // The kernel's source addresses are unusable: only loopback and link-local routes.
            (
                "169.254.3.3 ::1",
                "169.254.3.3 10.9.0.1",
                "::",
                IpFamily::Ipv4,
                "10.9.0.1",
            ),
        ];
        for (routed, interfaces, bound, family, chosen) in table {
            let found = choose(
                &parse_ips(routed),
                &parse_ips(interfaces),
                bound.parse().unwrap(),
                family,
            );
            assert_eq!(
                found,
                Ok(chosen.parse().unwrap()),
                "{routed} | {interfaces}"
            );
        }
    }

    #[test]
    fn missing_address_error_states_the_reason() {
        let none = |interfaces: &str, bound: &str, family| {
            choose(&[], &parse_ips(interfaces), bound.parse().unwrap(), family)
                .unwrap_err()
                .to_string()
        };
        let error = none("127.0.0.1 fe80::1", "::", IpFamily::Any);
        assert_eq!(
            error,
            "no interface has an address that others can reach (found: 127.0.0.1, fe80::1)"
        );
        assert!(none("10.0.0.7", "::", IpFamily::Ipv6).contains("an ipv6 address"));
        assert!(none("fd00::7", "0.0.0.0", IpFamily::Any).contains("fd00::7"));
        assert!(
            none("10.0.0.7 fd00::7", "0.0.0.0", IpFamily::Ipv6).contains("listens on IPv4 only")
        );
        assert!(none("", "::", IpFamily::Any).contains("found: none"));
    }

    #[test]
    fn configured_address_takes_precedence_over_the_listen_address() {
        let advertised = |configured, bound: &str| {
            advertised_address(configured, bound.parse().unwrap(), IpFamily::Any)
                .map(|address| address.to_string())
        };
        assert_eq!(
            advertised(Some("node-1"), "[::]:9591").unwrap(),
            "node-1:9591"
        );
        assert_eq!(
            advertised(Some("fd00::7"), "[::]:9591").unwrap(),
            "[fd00::7]:9591"
        );
        assert_eq!(
            advertised(Some("node-1:80"), "10.0.0.7:9591").unwrap(),
            "node-1:80"
        );
        assert_eq!(advertised(None, "10.0.0.7:9591").unwrap(), "10.0.0.7:9591");
        assert_eq!(
            advertised(None, "127.0.0.1:9591").unwrap(),
            "127.0.0.1:9591"
        );
        let refused = advertised(None, "[fe80::1]:9591").unwrap_err().to_string();
        assert!(
            refused.contains("the listen address [fe80::1]:9591 is link-local"),
            "{refused}"
        );
        assert!(
            advertised(Some(""), "10.0.0.7:1")
                .unwrap_err()
                .to_string()
                .contains("is empty")
        );
        // Skip the check if this machine has no routable IPv4 address.
        if let Ok(own) = advertised(None, "0.0.0.0:9591") {
            assert!(
                own.ends_with(":9591") && !own.starts_with("0.0.0.0"),
                "{own}"
            );
        }
    }
}
