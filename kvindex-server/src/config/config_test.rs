//! Tests of loading and checking a configuration.
#![allow(clippy::result_large_err)]

use super::*;
use clap::{Args, FromArgMatches};
use figment::Jail;
use std::path::Path;

fn flags(given: &[&str]) -> Flags {
    let command = Flags::<Config>::augment_args(clap::Command::new("test").no_binary_name(true));
    Flags::from_arg_matches(&command.try_get_matches_from(given).unwrap()).unwrap()
}

/// Loads a file with this text, and environment variables.
fn load(text: &str, flags: &Flags) -> Result<LoadedConfig, String> {
    std::fs::write("kvindex.toml", text).unwrap();
    Config::load_with_memory_limit(
        Some(Path::new("kvindex.toml")),
        flags,
        &MemoryLimit {
            bytes: 1 << 30,
            file: None,
        },
    )
    .map_err(|error| error.to_string())
}

fn value<'a>(loaded: &'a LoadedConfig, key: &str) -> (&'a str, &'a str) {
    let setting = loaded
        .settings
        .iter()
        .find(|setting| setting.key == key)
        .unwrap();
    (&setting.value, &setting.origin)
}

#[test]
fn every_key_can_be_set_in_file_environment_and_flag() {
    let defaults = Config::defaults().settings();
    assert_eq!(defaults.len(), Key::all().len());
    assert_eq!(Config::defaults().discovery, DiscoveryConfig::default());
    assert_eq!(Config::from_toml("").unwrap(), Config::defaults());
    assert_eq!(Key::all().iter().filter(|key| key.is_essential).count(), 12);
    for (key, default) in Key::all().iter().zip(&defaults) {
        assert_eq!(key.name, default.key);
        // The printed default is a valid value, but an empty one means that there is none.
        let bare = default.value.trim_matches('"');
        Jail::expect_with(|jail| {
            let file = format!("[{}]\n{} = {}\n", key.section(), key.key(), default.value);
            assert_eq!(
                value(&load(&file, &Flags::default())?, key.name),
                (&*default.value, "kvindex.toml")
            );
            jail.set_env(key.variable(), bare);
            let origin = if bare.is_empty() {
                "kvindex.toml".into()
            } else {
                key.variable()
            };
            assert_eq!(
                value(&load(&file, &Flags::default())?, key.name),
                (&*default.value, &*origin)
            );
            let flags = flags(&[&key.flag(), bare]);
            assert_eq!(
                value(&load(&file, &flags)?, key.name),
                (&*default.value, &*key.flag())
            );
            Ok(())
        });
    }
}

#[test]
fn flags_and_variables_are_named_after_section_and_key() {
    for (key, flag, variable) in [
        (
            "discovery.pod_selector",
            "--discovery-pod-selector",
            "KVINDEX_DISCOVERY_POD_SELECTOR",
        ),
        ("server.listen", "--listen", "KVINDEX_LISTEN"),
        ("limits.max_index", "--max-index", "KVINDEX_MAX_INDEX"),
    ] {
        let key = Key::find(key).unwrap();
        assert_eq!((&*key.flag(), &*key.variable()), (flag, variable));
    }
}

#[test]
fn unknown_and_misplaced_keys_are_refused_with_the_nearest_key() {
    for (text, expected) in [
        (
            "limits.max_wrokers = 1",
            "limits.max_wrokers (kvindex.toml): unknown key; did you mean max_workers in [limits]?",
        ),
        (
            "server.max_index = 1",
            "server.max_index (kvindex.toml): unknown key; did you mean max_index in [limits]?",
        ),
        (
            "max_index = 1",
            "max_index (kvindex.toml): unknown key; did you mean max_index in [limits]?",
        ),
        (
            "limit.max_workers = 1",
            "limit.max_workers (kvindex.toml): unknown key; did you mean max_workers in [limits]?",
        ),
        (
            "tls_cert = 1",
            "tls_cert (kvindex.toml): unknown key; did you mean cert in [tls]?",
        ),
        (
            "cluster.listne = 1",
            "cluster.listne (kvindex.toml): unknown key; did you mean listen in [cluster]?",
        ),
        ("colour = 1", "colour (kvindex.toml): unknown key"),
        (
            "server.colour = 1",
            "server.colour (kvindex.toml): unknown key",
        ),
    ] {
        Jail::expect_with(|_| {
            assert_eq!(load(text, &Flags::default()).unwrap_err(), expected);
            Ok(())
        });
    }
}

#[test]
fn empty_variable_is_unset_and_unknown_one_is_reported() {
    Jail::expect_with(|jail| {
        jail.set_env("KVINDEX_MAX_WORKERS", "");
        jail.set_env("KVINDEX_MAX_BACH", "1");
        let loaded = load("limits.max_workers = 10", &Flags::default())?;
        assert_eq!(loaded.config.limits.workers, 10);
        assert_eq!(loaded.unknown_variables, ["KVINDEX_MAX_BACH"]);
        Ok(())
    });
}

#[test]
fn sizes_default_to_shares_of_the_memory() {
    Jail::expect_with(|_| {
        let memory = |mib: u64| MemoryLimit {
            bytes: mib << 20,
            file: Some("memory.max".into()),
        };
        let load =
            |flags: &Flags, memory| Config::load_with_memory_limit(None, flags, &memory).unwrap();
        let none = Flags::default();
        let loaded = load(&none, memory(2048));
        assert_eq!(loaded.config.ingest.backlog_bytes, 256 << 20);
        let origin = "1/2 of the memory above 320MiB; memory.max is 2GiB";
        assert_eq!(value(&loaded, "limits.max_index"), ("\"864MiB\"", origin));
        assert_eq!(
            value(&loaded, "limits.max_workers"),
            ("13824", "follows from limits.max_index")
        );
        let in_memory = load(
            &flags(&["--cluster-listen", "127.0.0.1:9591"]),
            memory(2048),
        );
        let origin = "1/4 of the memory above 320MiB; memory.max is 2GiB";
        assert_eq!(
            value(&in_memory, "limits.max_index"),
            ("\"432MiB\"", origin)
        );
        let small = load(&none, memory(64));
        assert_eq!(small.config.ingest.backlog_bytes, 16 << 20);
        assert_eq!(
            value(&small, "limits.max_index").0,
            "\"16MiB\"",
            "the minimum applies"
        );
        assert_eq!(value(&small, "limits.max_workers"), ("4096", "default"));
        let cluster = flags(&["--cluster-listen", "127.0.0.1:9591", "--data-dir", "data"]);
        for flags in [&none, &cluster] {
            let machine = load(
                flags,
                MemoryLimit {
                    bytes: 2 << 30,
                    file: None,
                },
            );
            assert_eq!(machine.config.ingest.backlog_bytes, 512 << 20);
            let origin = "1/2 of the memory above 320MiB; the physical memory is 2GiB";
            assert_eq!(value(&machine, "limits.max_index"), ("\"864MiB\"", origin));
        }
        let given = flags(&["--max-index", "1GiB", "--max-workers", "5"]);
        let given = load(&given, memory(2048));
        assert_eq!(
            value(&given, "limits.max_index"),
            ("\"1GiB\"", "--max-index")
        );
        assert_eq!(value(&given, "limits.max_workers"), ("5", "--max-workers"));
        let off = load(&flags(&["--max-index", "0"]), memory(2048));
        assert_eq!(value(&off, "limits.max_index"), ("0", "--max-index"));
        Ok(())
    });
}

#[test]
fn flags_override_environment_which_overrides_the_file() {
    Jail::expect_with(|jail| {
        jail.set_env("KVINDEX_MAX_BODY", "21MiB");
        jail.set_env("KVINDEX_MAX_CONNECTIONS", "22");
        let file = "discovery.labels = 'role=a'\n[limits]\nmax_workers = 10\nmax_body = '11MiB'\nmax_connections = 12\n";
        let loaded = load(file, &flags(&["--max-connections", "32"]))?;
        let Config {
            limits,
            net,
            access,
            ..
        } = &loaded.config;
        assert_eq!(
            (limits.workers, limits.body_bytes, net.max_connections),
            (10, 21 << 20, 32)
        );
        assert_eq!(access.held_bytes, 8 * limits.body_bytes);
        let line = |setting: &super::Setting| {
            format!(
                "{} = {}  # {}\n",
                setting.key, setting.value, setting.origin
            )
        };
        let printed: String = loaded.settings.iter().map(line).collect();
        for lines in [
            "server.listen = \"127.0.0.1:9590\"  # default\n",
            "max_body = \"21MiB\"  # KVINDEX_MAX_BODY\nlimits.max_workers = 10  # kvindex.toml\n",
            "max_connections = 32  # --max-connections\n",
        ] {
            assert!(printed.contains(lines), "{lines} not in\n{printed}");
        }
        assert_eq!(Config::from_toml(&printed).unwrap(), loaded.config);
        Ok(())
    });
}

#[test]
fn errors_name_key_value_origin_and_accepted_values() {
    Jail::expect_with(|jail| {
        jail.set_env("KVINDEX_MAX_WORKERS", "0");
        let error = load("", &Flags::default()).unwrap_err();
        assert_eq!(
            error,
            "limits.max_workers = 0 (KVINDEX_MAX_WORKERS): must be from 1 to 65536"
        );
        Ok(())
    });
    for (given, parts) in [
        (
            ["--listen", "nine"],
            ["server.listen = nine (--listen)", "address:port"],
        ),
        (
            ["--log-format", "xml"],
            ["server.log_format = xml", "text, json"],
        ),
        (
            ["--cluster-peers", "a:1"],
            ["cluster.peers = a:1", "needs cluster.listen"],
        ),
        (
            ["--max-index", "12000000000"],
            [
                "limits.max_index = 12000000000",
                "with a unit as in 64MiB or 12GiB",
            ],
        ),
        (
            ["--drain", "10"],
            [
                "server.drain = 10",
                "from 0 to 1h, written with a unit as in 500ms, 10s or 5m",
            ],
        ),
        (
            ["--discovery-labels", "rol=a"],
            ["discovery.labels = rol=a", "one of engine, model, role"],
        ),
        (
            ["--discovery-labels", "role"],
            ["discovery.labels = role", "role=KEY"],
        ),
        (
            ["--discovery-source", "consul"],
            ["discovery.source = consul", "off, kubernetes"],
        ),
        (
            ["--discovery-source", "kubernetes"],
            [
                "discovery.source = kubernetes",
                "needs discovery.pod_selector",
            ],
        ),
        (
            ["--discovery-pod-selector", "a=/"],
            ["discovery.pod_selector = a=/", "(--discovery-pod-selector)"],
        ),
        (
            ["--discovery-port", "70000"],
            ["discovery.port = 70000", "from 1 to 65535"],
        ),
        (
            ["--discovery-port", "a-name-that-is-too-long"],
            ["discovery.port", "15 characters"],
        ),
    ] {
        let error = Config::load(None, &flags(&given)).unwrap_err().to_string();
        assert!(parts.iter().all(|part| error.contains(part)), "{error}");
    }
    for text in [
        "limits.max_workers = [1]",
        "limits.max_workers = 1 1",
        "workers = 1",
    ] {
        let error = Config::from_toml(text).unwrap_err().to_string();
        assert!(error.contains("text"), "{error}");
    }
}

#[test]
fn static_workers_are_checked_like_registered_ones() {
    let file = "[[workers]]\nworker_id = \"a\"\nmodel = \"m\"\nendpoint = \"tcp://h:5557\"\n\
                [[workers]]\nworker_id = \"b\"\nmodel = \"m\"\nendpoint = \"tcp://:5557\"\n";
    Jail::expect_with(|_| {
        let error = load(file, &Flags::default()).unwrap_err();
        assert!(
            error.starts_with("workers[1].endpoint = worker \"b\" (kvindex.toml)"),
            "{error}"
        );
        assert_eq!(
            load(&file.replace("//:", "//g:"), &Flags::default())?
                .config
                .workers
                .len(),
            2
        );
        let error = load(
            "[[workers]]\nworker_id = \"a\"\nmodle = \"m\"\n",
            &Flags::default(),
        )
        .unwrap_err();
        assert!(
            error.contains("kvindex.toml") && error.contains("modle"),
            "{error}"
        );
        Ok(())
    });
}

#[test]
fn a_missing_file_is_an_error() {
    let error = Config::load(Some(Path::new("no/such.toml")), &Flags::default()).unwrap_err();
    assert!(error.to_string().contains("no/such.toml"), "{error}");
}
