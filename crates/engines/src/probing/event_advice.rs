//! Chooses the event sockets that kvindex recommends for an engine.
//!
//! The sockets have no authentication, and the events contain the prompts' token ids. So an engine
//! whose API is called on loopback gets sockets on loopback. Both engines bind any
//! `replay_endpoint`, but by default they connect to an `endpoint` that names an address:
//!
//! | engine | binds its `endpoint` on loopback with |
//! |---|---|
//! | vLLM 0.31 and later | `tcp://*:0`, which means a free port of `VLLM_HOST_IP` |
//! | SGLang 1.0.1 and later | `"bind": true` |
//! | earlier releases | nothing, so the node binds the port, and the engine connects |
//!
//! Sources: `_socket_setup` in `distributed/kv_events.py` of vLLM 0.36, and in
//! `srt/disaggregation/kv_events.py` of SGLang 1.0.1.

use kvindex_core::EngineKind;
use kvindex_core::engine::{Release, parse_version};
use std::net::{IpAddr, Ipv4Addr};

/// The first releases that are known to bind their publisher on loopback.
const FIRST_BINDING_VLLM: Release = Release::new(0, 31, 0);
const FIRST_BINDING_SGLANG: Release = Release::new(1, 0, 1);
/// The first release that serves snapshots of its cache.
const FIRST_SNAPSHOTS_SGLANG: Release = Release::new(1, 0, 2);
/// The recommended ports of rank 0. They are far enough apart for the further ranks.
const EVENT_PORT: u16 = 5557;
const SNAPSHOT_PORT: u16 = 5590;
const REPLAY_PORT: u16 = 6590;

/// Where an engine should publish its KV events.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum EventAdvice {
    /// The engine binds both sockets on all addresses of its machine.
    BindAll,
    /// The engine binds both sockets on this loopback address, and reports their ports.
    BindLoopback(Ipv4Addr),
    /// The engine's publisher connects to a port that the node binds on this loopback address. The
    /// worker's definition must name the endpoints.
    ConnectOnLoopback(Ipv4Addr),
}

impl EventAdvice {
    /// Returns the advice for an engine whose API is at `address`, which is `host:port`. An unknown
    /// version counts as a current one.
    #[must_use]
    pub fn for_engine(kind: EngineKind, version: Option<&str>, address: &str) -> Self {
        let first_binding = if kind == EngineKind::Sglang {
            FIRST_BINDING_SGLANG
        } else {
            FIRST_BINDING_VLLM
        };
        let release = version.and_then(parse_version);
        let can_bind = release.is_none_or(|release| release >= first_binding);
        match loopback_host(address) {
            Some(IpAddr::V4(ip)) if can_bind => Self::BindLoopback(ip),
            _ => Self::for_fixed_ports(address),
        }
    }

    /// Returns the advice for an engine at `host:port` whose endpoints are written in its worker's
    /// definition, so that the engine cannot choose a port.
    #[must_use]
    pub fn for_fixed_ports(address: &str) -> Self {
        match loopback_host(address) {
            None => Self::BindAll,
            Some(IpAddr::V4(ip)) => Self::ConnectOnLoopback(ip),
            // Engines cannot bind a fixed port of an IPv6 address.
            Some(IpAddr::V6(_)) => Self::ConnectOnLoopback(Ipv4Addr::LOCALHOST),
        }
    }

    /// Returns the value of `replay_endpoint`.
    #[must_use]
    pub fn replay_endpoint(self) -> String {
        self.bound_endpoint(REPLAY_PORT)
    }

    /// Returns the value of `snapshot_endpoint`; `None` unless the engine's release is known to have it.
    #[must_use]
    pub fn snapshot_endpoint(self, kind: EngineKind, version: Option<&str>) -> Option<String> {
        let release = version.and_then(parse_version);
        let has_snapshots = kind == EngineKind::Sglang && release >= Some(FIRST_SNAPSHOTS_SGLANG);
        has_snapshots.then(|| self.bound_endpoint(SNAPSHOT_PORT))
    }

    fn bound_endpoint(self, port: u16) -> String {
        match self {
            Self::BindAll => format!("tcp://*:{port}"),
            Self::BindLoopback(ip) | Self::ConnectOnLoopback(ip) => format!("tcp://{ip}:{port}"),
        }
    }

    /// Returns the command that gives a node the endpoints; `None` if it can ask the engine.
    #[must_use]
    pub fn registration(self) -> Option<String> {
        let Self::ConnectOnLoopback(ip) = self else {
            return None;
        };
        let replay = self.replay_endpoint();
        Some(format!(
            "kvindex register HOST:PORT --replace --endpoint bind+tcp://{ip}:{EVENT_PORT} --replay-endpoint {replay}"
        ))
    }

    /// Returns the JSON value of `--kv-events-config`.
    pub(super) fn config(self, kind: EngineKind) -> String {
        let is_vllm = kind == EngineKind::Vllm;
        let switch = if is_vllm {
            r#""enable_kv_cache_events": true, "#
        } else {
            ""
        };
        let publisher = match self {
            Self::BindAll => format!(r#""endpoint": "tcp://*:{EVENT_PORT}""#),
            Self::BindLoopback(_) if is_vllm => r#""endpoint": "tcp://*:0""#.to_owned(),
            Self::BindLoopback(ip) => {
                format!(r#""endpoint": "tcp://{ip}:{EVENT_PORT}", "bind": true"#)
            }
            Self::ConnectOnLoopback(ip) => format!(r#""endpoint": "tcp://{ip}:{EVENT_PORT}""#),
        };
        let replay = self.replay_endpoint();
        format!(r#"{{{switch}"publisher": "zmq", {publisher}, "replay_endpoint": "{replay}"}}"#)
    }

    /// Returns the environment variable that the engine needs, as `NAME=VALUE`.
    pub(super) fn variable(self, kind: EngineKind) -> Option<String> {
        match self {
            Self::BindLoopback(ip) if kind == EngineKind::Vllm => {
                Some(format!("VLLM_HOST_IP={ip}"))
            }
            _ => None,
        }
    }
}

/// Returns the host of `host:port` if it is a loopback address or `localhost`.
fn loopback_host(address: &str) -> Option<IpAddr> {
    let (host, _) = address.rsplit_once(':')?;
    if host.eq_ignore_ascii_case("localhost") {
        return Some(Ipv4Addr::LOCALHOST.into());
    }
    let ip: IpAddr = host.trim_matches(['[', ']']).parse().ok()?;
    Some(ip.to_canonical()).filter(IpAddr::is_loopback)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine_command;
    use EngineKind::{Sglang, Vllm};
    use EventAdvice::{BindAll, BindLoopback, ConnectOnLoopback};

    const LOCAL: Ipv4Addr = Ipv4Addr::LOCALHOST;

    #[test]
    fn engine_on_loopback_gets_the_form_that_its_release_supports() {
        let second = Ipv4Addr::new(127, 0, 0, 2);
        for (kind, version, address, expected) in [
            (Vllm, Some("0.36.0"), "10.0.0.7:8000", BindAll),
            (Vllm, Some("0.30.0"), "engine-0.svc:8000", BindAll),
            (Vllm, None, "", BindAll),
            (Vllm, Some("0.31.0"), "127.0.0.1:8000", BindLoopback(LOCAL)),
            (Vllm, None, "localhost:8000", BindLoopback(LOCAL)),
            (Vllm, None, "127.0.0.2:8000", BindLoopback(second)),
            (Vllm, None, "[::1]:8000", ConnectOnLoopback(LOCAL)),
            (
                Vllm,
                Some("0.30.0"),
                "127.0.0.1:1",
                ConnectOnLoopback(LOCAL),
            ),
            (Sglang, Some("1.0.1"), "127.0.0.1:1", BindLoopback(LOCAL)),
            (
                Sglang,
                Some("0.5.6"),
                "127.0.0.1:1",
                ConnectOnLoopback(LOCAL),
            ),
        ] {
            let advice = EventAdvice::for_engine(kind, version, address);
            assert_eq!(advice, expected, "{kind:?} {version:?} at {address}");
        }
    }

    #[test]
    fn command_for_loopback_has_valid_json_and_opens_no_other_address() {
        for kind in [Vllm, Sglang] {
            for advice in [BindLoopback(LOCAL), ConnectOnLoopback(LOCAL)] {
                let command = engine_command(kind, "m", advice);
                let json = command.split('\'').nth(1).unwrap();
                let config: serde_json::Value = serde_json::from_str(json).unwrap();
                assert_eq!(config["replay_endpoint"], "tcp://127.0.0.1:6590");
                if command.starts_with("VLLM_HOST_IP=127.0.0.1 vllm serve") {
                    assert_eq!(config["endpoint"], "tcp://*:0");
                } else {
                    assert_eq!(config["endpoint"], "tcp://127.0.0.1:5557");
                    let engine_binds = config["bind"] == true;
                    assert_eq!(engine_binds, advice.registration().is_none(), "{command}");
                }
            }
        }
    }
}
