//! Tests of endpoints.

use super::*;

#[test]
fn endpoints_round_trip_through_text() {
    for text in [
        "tcp://10.0.0.7:5557",
        "tcp://engine-0.svc:1",
        "tcp://[fd00::1]:5557",
        "ipc:///tmp/kv",
    ] {
        let endpoint = Endpoint::parse(text).unwrap();
        assert_eq!(
            (endpoint.to_string().as_str(), endpoint.address().as_str()),
            (text, text)
        );
        assert!(!endpoint.binds());
        assert_eq!(Endpoint::parse_replay(text).unwrap(), endpoint);
    }
}

#[test]
fn wildcard_endpoints_are_bound() {
    for text in [
        "tcp://*:5557",
        "tcp://0.0.0.0:5557",
        "tcp://[::]:5557",
        "tcp://[0:0::0]:5557",
    ] {
        let endpoint = Endpoint::parse(text).unwrap();
        assert_eq!(
            (endpoint.to_string().as_str(), endpoint.address().as_str()),
            (text, text)
        );
        assert!(endpoint.binds());
        assert_eq!(
            Endpoint::parse(&format!("bind+{text}")).unwrap(),
            endpoint,
            "redundant prefix"
        );
        assert!(
            Endpoint::parse_replay(text)
                .unwrap_err()
                .to_string()
                .contains("always binds its replay socket")
        );
    }
}

#[test]
fn bind_prefix_binds_one_address() {
    for (text, address) in [
        ("bind+tcp://127.0.0.1:5557", "tcp://127.0.0.1:5557"),
        ("bind+tcp://[fd00::1]:5557", "tcp://[fd00::1]:5557"),
    ] {
        let endpoint = Endpoint::parse(text).unwrap();
        assert_eq!(
            (endpoint.to_string().as_str(), endpoint.address().as_str()),
            (text, address)
        );
        assert!(endpoint.binds());
        assert!(
            Endpoint::parse_replay(text)
                .unwrap_err()
                .to_string()
                .contains("name the engine's host")
        );
    }
}

#[test]
fn invalid_endpoint_errors_state_the_reason() {
    for (text, why) in [
        ("", "must look like"),
        ("10.0.0.7:5557", "must look like"),
        ("http://a:1", "must look like"),
        ("tcp://a", "must look like"),
        ("tcp://a:0", "1 to 65535"),
        ("tcp://a:65536", "1 to 65535"),
        ("tcp://*:0", "1 to 65535"),
        ("tcp://*:*", "1 to 65535"),
        ("bind+tcp://127.0.0.1:0", "1 to 65535"),
        ("tcp://:5557", "has no host"),
        ("tcp://a*:5557", "is not a host"),
        ("tcp://a b:5557", "is not a host"),
        ("tcp://fd00::1:5557", "brackets"),
        ("bind+tcp://engine-0.svc:5557", "IP address of this machine"),
        ("bind+ipc:///tmp/kv", "must look like"),
        ("bind+bind+tcp://*:1", "must look like"),
        ("ipc://", "no path"),
        ("inproc://kv", "must look like"),
    ] {
        for error in [
            Endpoint::parse(text).unwrap_err().to_string(),
            Endpoint::parse_replay(text).unwrap_err().to_string(),
        ] {
            assert!(error.contains(why), "{text}: {error}");
        }
    }
}

#[test]
fn each_rank_uses_the_next_port() {
    let texts = |text: &str, ranks| -> Result<Vec<String>, InvalidEndpoint> {
        let first = Endpoint::parse(text).unwrap();
        (0..ranks)
            .map(|rank| first.for_rank(rank).map(|endpoint| endpoint.to_string()))
            .collect()
    };
    assert_eq!(
        texts("tcp://h:65534", 2).unwrap(),
        ["tcp://h:65534", "tcp://h:65535"]
    );
    assert_eq!(
        texts("tcp://*:5557", 2).unwrap(),
        ["tcp://*:5557", "tcp://*:5558"]
    );
    let bound = texts("bind+tcp://127.0.0.1:5557", 2).unwrap();
    assert_eq!(
        bound,
        ["bind+tcp://127.0.0.1:5557", "bind+tcp://127.0.0.1:5558"]
    );
    assert!(
        texts("tcp://h:65534", 3)
            .unwrap_err()
            .to_string()
            .contains("65536")
    );
    assert!(texts("ipc:///kv", 2).is_err());
}

#[test]
fn only_host_names_are_resolved() {
    let named = |text: &str| {
        Endpoint::parse(text)
            .unwrap()
            .dns_address()
            .map(|named| named.to_string())
    };
    assert_eq!(
        named("tcp://engine-0.engines:5557"),
        Some("engine-0.engines:5557".into())
    );
    assert!(
        named("tcp://not..valid:1").is_some(),
        "libzmq would look it up"
    );
    for text in [
        "tcp://10.0.0.7:5557",
        "tcp://[fd00::7]:5557",
        "tcp://*:5557",
        "ipc:///run/x",
        "bind+tcp://10.0.0.7:1",
    ] {
        assert_eq!(named(text), None, "{text}");
    }
}
