//! Tests of parsing, formatting, errors and reach.

use super::*;

#[test]
fn addresses_round_trip_through_text() {
    let table = [
        ("10.0.0.7:9590", "10.0.0.7:9590"),
        ("[fd00::7]:9590", "[fd00::7]:9590"),
        ("[FD00:0:0::7]:9590", "[fd00::7]:9590"),
        ("[::]:0", "[::]:0"),
        ("[fe80::1%eth0]:9590", "[fe80::1%eth0]:9590"),
        ("[fe80::1%2]:9590", "[fe80::1%2]:9590"),
        ("[::ffff:10.0.0.7]:9590", "10.0.0.7:9590"),
        (
            "index-0.peers.ns.svc.cluster.local:9591",
            "index-0.peers.ns.svc.cluster.local:9591",
        ),
        ("index-0.peers.:65535", "index-0.peers.:65535"),
        ("my_host:1", "my_host:1"),
    ];
    for (text, printed) in table {
        let read = HostPort::parse(text).unwrap();
        assert_eq!(read.to_string(), printed);
        assert_eq!(
            HostPort::parse(printed).unwrap(),
            read,
            "{printed} parses to the same address"
        );
    }
}

#[test]
fn missing_port_is_set_to_the_default() {
    let table = [
        ("10.0.0.7", "10.0.0.7:9590"),
        ("fd00::7", "[fd00::7]:9590"),
        ("[fd00::7]", "[fd00::7]:9590"),
        ("fe80::1%eth0", "[fe80::1%eth0]:9590"),
        ("index-0", "index-0:9590"),
        ("index-0:80", "index-0:80"),
        ("::", "[::]:9590"),
    ];
    for (text, printed) in table {
        assert_eq!(HostPort::parse_or(text, 9590).unwrap().to_string(), printed);
    }
}

#[test]
fn invalid_addresses_return_the_specific_error() {
    use AddressError::*;
    let table = [
        ("", Empty),
        ("10.0.0.7", NoPort),
        ("index-0", NoPort),
        ("[fd00::7]", NoPort),
        ("fd00::7", Unbracketed),
        ("fd00::7:9590", Unbracketed),
        ("index-0:", BadPort),
        ("index-0:+80", BadPort),
        ("index-0:65536", BadPort),
        ("index-0:http", BadPort),
        ("[fd00::7]9590", BadPort),
        ("[fd00::7", BadBrackets),
        ("[10.0.0.7]:80", BadBrackets),
        ("[index-0]:80", BadBrackets),
        ("a:b:c", BadBrackets),
        ("[fd00::7%eth0]:80", ZoneNotNeeded),
        ("[fe80::1%]:80", BadHost),
        ("[fe80::1%an-interface-too-long]:80", BadHost),
        (":80", BadHost),
        ("10.0.0.300:80", BadHost),
        ("two words:80", BadHost),
        ("a..b:80", BadHost),
        ("http//x:80", BadHost),
        ("*:80", BadHost),
    ];
    for (text, error) in table {
        assert_eq!(HostPort::parse(text), Err(error), "{text}");
    }
    assert_eq!(HostPort::parse_or(&"a".repeat(64), 1), Err(BadHost));
    assert_eq!(HostPort::parse_or(&"a.".repeat(127), 1).map(|_| ()), Ok(()));
    assert_eq!(HostPort::parse_or(&"a.".repeat(128), 1), Err(BadHost));
}

#[test]
fn ipv4_mapped_addresses_become_ipv4() {
    let as_seen: SocketAddr = "[::ffff:10.0.0.7]:4711".parse().unwrap();
    assert_eq!(canonical(as_seen).to_string(), "10.0.0.7:4711");
    assert_eq!(HostPort::from(as_seen).to_string(), "10.0.0.7:4711");
    for other in ["10.0.0.7:1", "[fd00::7]:1", "[::1]:1"] {
        assert_eq!(canonical(other.parse().unwrap()).to_string(), other);
    }
    let scoped = SocketAddrV6::new("fe80::1".parse().unwrap(), 80, 0, 2);
    assert_eq!(
        HostPort::from(SocketAddr::from(scoped)).to_string(),
        "[fe80::1%2]:80"
    );
}

#[test]
fn only_reachable_addresses_are_advertisable() {
    let table = [
        ("10.0.0.7", AddressScope::Routable),
        ("100.64.0.1", AddressScope::Routable),
        ("2001:db8::7", AddressScope::Routable),
        ("fd12:3456::7", AddressScope::Routable),
        ("::ffff:10.0.0.7", AddressScope::Routable),
        ("127.8.8.8", AddressScope::Loopback),
        ("::1", AddressScope::Loopback),
        ("::ffff:127.0.0.1", AddressScope::Loopback),
        ("169.254.1.1", AddressScope::LinkLocal),
        ("fe80::1", AddressScope::LinkLocal),
        ("febf::1", AddressScope::LinkLocal),
        ("0.0.0.0", AddressScope::Unspecified),
        ("::", AddressScope::Unspecified),
        ("224.0.0.1", AddressScope::Multicast),
        ("ff02::1", AddressScope::Multicast),
    ];
    for (ip, reach) in table {
        assert_eq!(AddressScope::from_ip(ip.parse().unwrap()), reach, "{ip}");
        assert_eq!(
            reach.why_not_advertisable(AddressScope::Routable).is_none(),
            reach == AddressScope::Routable,
            "{ip}"
        );
    }
    assert_eq!(
        AddressScope::Loopback.why_not_advertisable(AddressScope::Loopback),
        None
    );
    assert!(
        AddressScope::LinkLocal
            .why_not_advertisable(AddressScope::Loopback)
            .is_some()
    );
}

#[test]
fn interface_names_are_converted_to_indexes() {
    assert_eq!(interface_index("7").unwrap(), 7);
    assert!(interface_index("lo").is_ok());
    assert!(
        interface_index("nosuch0")
            .unwrap_err()
            .to_string()
            .contains("nosuch0")
    );
}
