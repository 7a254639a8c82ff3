//! Tests of reading engines' command lines.

use super::*;

const EVENTS: &str = r#"{"enable_kv_cache_events":true,"publisher":"zmq","endpoint":"tcp://*:6000","replay_endpoint":"tcp://*:6100"}"#;

fn parse_in_group(arguments: &[&str], group_index: Option<u32>) -> Option<EngineFlags> {
    let mut variables = Variables::default();
    variables.set("MODEL", Some("org/m".into()));
    variables.set("EVENTS", Some(EVENTS.into()));
    let arguments = arguments
        .iter()
        .map(|argument| variables.substitute(argument))
        .collect();
    EngineFlags::parse(arguments, variables, group_index)
}

fn parse(arguments: &[&str]) -> EngineFlags {
    parse_in_group(arguments, None).unwrap()
}

fn script(text: &str) -> EngineFlags {
    parse(&["bash", "-c", text])
}

#[test]
fn every_way_to_write_a_command_gives_the_same_engine() {
    let escaped = format!(
        "vllm serve org/m \\\n --kv-events-config \"{}\"\n # --port 1",
        EVENTS.replace('"', "\\\"")
    );
    let dotted = "vllm serve --model=org/m --kv-events-config.enable_kv_cache_events True \
                  --kv-events-config.endpoint=tcp://*:6000 --kv-events-config.replay_endpoint tcp://*:6100";
    for arguments in [
        &["vllm", "serve", "org/m", "--kv-events-config", EVENTS][..],
        &[
            "org/m",
            "--port=1",
            "--port=8000",
            "--kv-events-config",
            EVENTS,
        ],
        &[
            "--model",
            "/mnt/x",
            "--served_model_name",
            "$(MODEL)",
            "--kv_events_config=$(EVENTS)",
        ],
        &[
            "sh",
            "-c",
            "exec vllm serve --dtype auto \"${MODEL}\" --kv-events-config \"$EVENTS\" > /log 2>&1",
        ],
        &[
            "sh",
            "-c",
            "get --model x --port 1; vllm serve --help; echo vllm serve y; vllm serve $MODEL --kv-events-config $EVENTS",
        ],
        &["sh", "-c", &escaped],
        &["sh", "-c", dotted],
    ] {
        let flags = parse(arguments);
        assert_eq!(
            flags.events,
            Ok(EventPorts {
                publish: 6000,
                replay: Some(6100),
                bound: ANY_IPV4,
                snapshots: None,
            }),
            "{arguments:?}"
        );
        assert_eq!(
            (flags.names, flags.http_port),
            (vec!["org/m".into()], Some(8000)),
            "{arguments:?}"
        );
        assert!(
            !flags.is_sglang && !flags.is_https && flags.notes.is_empty(),
            "{arguments:?}"
        );
    }
    assert_eq!(
        parse_in_group(&["envoy", "--config", "x", "--port", "1"], None),
        None
    );
}

#[test]
fn snapshot_port_is_read() {
    let config = r#"{"publisher":"zmq","snapshot_endpoint":"tcp://*:5590"}"#;
    let flags = parse(&["sglang", "serve", "m", "--kv-events-config", config]);
    assert_eq!(flags.events.unwrap().snapshots, Some(5590));
}

#[test]
fn sglang_is_recognized_in_all_its_forms() {
    for command in [
        "sglang serve m",
        "python3 -m sglang.launch_server --model m",
        "/start --model-path=m",
    ] {
        let flags = script(&format!(
            r#"{command} --kv-events-config '{{"publisher":"zmq"}}'"#
        ));
        assert_eq!(
            (flags.is_sglang, flags.http_port, flags.names),
            (true, Some(30_000), vec!["m".into()])
        );
        assert_eq!(
            flags.events,
            Ok(EventPorts {
                publish: 5557,
                replay: None,
                bound: ANY_IPV4,
                snapshots: None,
            })
        );
    }
    assert!(!script("vllm serve org/sglang").is_sglang);
}

#[test]
fn all_names_and_https_are_read() {
    let flags = script("vllm serve /w --served-model-name a b --ssl-certfile /c --ssl-keyfile /k");
    assert_eq!(
        (flags.names, flags.is_https),
        (vec!["a".into(), "b".into()], true)
    );
    assert!(!script("vllm serve m --ssl-certfile '' --port 1").is_https);
}

#[test]
fn missing_events_have_the_true_reason() {
    let with = |fields: &str| {
        format!(r#"--kv-events-config "{{\"enable_kv_cache_events\":true,{fields}}}""#)
    };
    for (flags, reason) in [
        (String::new(), "has no --kv-events-config"),
        ("--config /etc/vllm.yaml".into(), "the file /etc/vllm.yaml"),
        ("--enforce-eager $MORE".into(), "an argument is $MORE"),
        ("$MORE".into(), "an argument is $MORE"),
        (
            "--kv-events-config $SECRET".into(),
            "is $SECRET: the script computes it, or a variable",
        ),
        (
            "--kv-events-config {\"a\":1}".into(),
            "is {a:1}, must be a valid JSON object",
        ),
        (
            "--kv-events-config {}".into(),
            "needs \"enable_kv_cache_events\": true",
        ),
        (
            with(r#"\"publisher\":\"null\""#),
            "needs \"publisher\": \"zmq\"",
        ),
        (
            with(r#"\"endpoint\":\"tcp://picker:5557\""#),
            "is tcp://picker:5557, must be a fixed port",
        ),
        (
            with(r#"\"endpoint\":\"tcp://*:0\""#),
            "is tcp://*:0, must be a fixed port",
        ),
        (
            with(r#"\"endpoint\":\"tcp://*:$P\""#),
            "is tcp://*:$P: the script computes it",
        ),
    ] {
        let found = script(&format!("P=$(free port); vllm serve m {flags}"))
            .events
            .unwrap_err()
            .to_string();
        assert!(found.contains(reason), "{flags}: {found:?}");
    }
}

#[test]
fn unknown_values_are_not_guessed() {
    let flags = script("vllm serve org/m --served-model-name a-${N} --port $P -dp $((2*N))");
    assert_eq!(
        (flags.names.len(), flags.http_port, flags.ranks.total),
        (0, None, None)
    );
    assert_eq!(flags.notes.len(), 3, "{:?}", flags.notes);
}

#[test]
fn ranks_of_a_pod_follow_from_its_flags() {
    // The command; the first rank, the number of ranks, and whether the pod is a follower.
    for (command, expected) in [
        ("nice -n 5 vllm serve m -dp 8", (None, None, false)),
        (
            "vllm serve m -dp 8 -dpl 4 -dpr 4 --headless",
            (Some(4), Some(4), true),
        ),
        ("vllm serve m -dp 8 -dpl 0", (None, Some(0), false)),
        (
            "vllm serve m -dp 8 --data-parallel-rank 3",
            (Some(3), Some(1), false),
        ),
        (
            "vllm serve m -dp 8 --nnodes 2 --node-rank 1 --headless",
            (Some(4), Some(4), true),
        ),
        ("vllm serve m -tp 16 --nnodes 2", (Some(0), Some(1), false)),
        (
            "vllm serve m -tp 16 --nnodes 2 --node-rank 1 --headless",
            (Some(1), Some(0), true),
        ),
        (
            "vllm serve m -dp 2 -dpl 1 -n 4 -r 1 --headless",
            (Some(1), Some(0), true),
        ),
        (
            "vllm serve m -dp 2 -dpe -n 4 -r 2",
            (Some(1), Some(1), false),
        ),
        (
            "vllm serve m -dp 8 -dpl 4 -dpm --node-rank 1",
            (Some(4), Some(4), false),
        ),
        (
            "sglang serve m --attn-dp-size 4 --nnodes 2 --node-rank 0",
            (Some(0), Some(2), false),
        ),
        (
            "sglang serve m --dp 4 --enable-dp-attention --nnodes 2 --node-rank 1",
            (Some(2), Some(2), true),
        ),
        (
            "sglang serve m --tp 16 --nnodes 2 --node-rank 1",
            (Some(1), Some(0), true),
        ),
        (
            "sglang serve m --attn-dp-size 4 --pp-size 2 --nnodes 2",
            (Some(0), Some(4), false),
        ),
        (
            "sglang serve m --attn-dp-size 4 --pp-size 2 --nnodes 2 --node-rank 1",
            (Some(4), Some(0), true),
        ),
    ] {
        let RankLayout {
            first,
            local,
            is_follower,
            ..
        } = script(command).ranks;
        assert_eq!((first, local, is_follower), expected, "{command}");
    }
}

#[test]
fn index_in_a_group_stands_in_for_what_a_script_hides() {
    let branches = "if is_leader; then vllm serve m; else vllm serve m --headless; fi";
    for command in [branches, "sglang serve m --nnodes 2 --node-rank $(my rank)"] {
        let is_follower = |index| {
            parse_in_group(&["sh", "-c", command], Some(index))
                .unwrap()
                .ranks
                .is_follower
        };
        assert_eq!([0, 1].map(is_follower), [false, true], "{command}");
    }
}

#[test]
fn defaults_are_assumed_only_if_no_flag_can_be_hidden() {
    let revision = |flags: &str| {
        let settings = script(&format!("vllm serve m {flags}")).transfer?;
        let known = settings.identity.get(KvProperty::Revision);
        known.map(str::to_owned)
    };
    for (flags, expected) in [
        ("", Some("default")),
        ("--revision=r1 --api-key $KEY", Some("r1")),
        ("--revision $REVISION", None),
        ("--revision r$NUMBER", None),
        ("--enable-prefix-caching $MORE", None),
        ("--config engine.yaml", None),
    ] {
        assert_eq!(revision(flags).as_deref(), expected, "{flags}");
    }
    let identity = |flags: &str| {
        script(&format!("vllm serve m {flags}"))
            .transfer
            .unwrap()
            .identity
    };
    for flags in ["--dtype float16", "-q fp8", "--hf-overrides.rope_theta 5"] {
        assert_ne!(identity(flags), identity(""), "{flags}");
    }
    assert_eq!(identity("--dtype auto"), identity(""));
}

#[test]
fn peer_tier_is_read_from_the_transfer_configuration() {
    let config = r#"{"kv_connector": "OffloadingConnector", "kv_connector_extra_config": {"secondary_tiers": [{"type": "p2p"}]}}"#;
    let text = format!(
        "export VLLM_P2P_SIDE_CHANNEL_PORT=6000; vllm serve m --kv-transfer-config '{config}'"
    );
    assert_eq!(script(&text).transfer.unwrap().peer_port, Some(6000));
}

#[test]
fn path_is_taken_only_as_the_engine_will_report_it() {
    for (command, expected) in [
        ("vllm serve org/m --config /c.yaml", Some("org/m")),
        ("vllm serve s3://bucket/m", Some("s3://bucket/m")),
        ("vllm serve --model /m", Some("/m")),
        ("vllm serve --served-model-name a b --config /c.yaml", None),
        ("vllm serve /models/$NAME", None),
        ("/start.sh --model org/m", None),
        ("sglang serve --model-path org/m", Some("org/m")),
        ("sglang serve s3://bucket/m", Some("s3://bucket/m")),
        ("sglang serve --model-path org/m/q4.gguf", None),
        ("sglang serve --model-path org/m:Q4_K_M", None),
        ("export SGLANG_USE_MODELSCOPE=1; sglang serve org/m", None),
        (
            "export SGLANG_USE_MODELSCOPE=1; sglang serve /m",
            Some("/m"),
        ),
    ] {
        let weights = script(command).written_weights;
        assert_eq!(weights.get(KvProperty::ModelPath), expected, "{command}");
    }
}

#[test]
fn default_of_a_script_is_no_value_if_a_hidden_source_may_set_its_variable() {
    for (prefix, port, expected) in [
        (None, "${PORT:-8001}", Some(8001)),
        (Some(""), "${PORT:-8001}", None),
        (Some(""), "${PORT-8001}", None),
        (Some(""), "${PORT:=8001}", None),
        (Some(""), "$((${BASE:-8000} + 1))", None),
        (Some(""), "${LISTED:-8001}", Some(9000)),
        (Some(""), "${1:-8001}", Some(8001)),
        (Some("APP_"), "${PORT:-8001}", Some(8001)),
        (Some("APP_"), "${APP_PORT:-8001}", None),
    ] {
        let mut variables = Variables::default();
        variables.set("LISTED", Some("9000".into()));
        if let Some(prefix) = prefix {
            variables.add_hidden_source(prefix);
        }
        let script = format!("exec vllm serve m --port {port}");
        let arguments = vec!["sh".into(), "-c".into(), script];
        let flags = EngineFlags::parse(arguments, variables, None).unwrap();
        assert_eq!(flags.http_port, expected, "{prefix:?} {port}");
    }
}

#[test]
fn each_machine_of_sglangs_rust_server_serves_its_own_ranks() {
    let command = "export SGLANG_RUST_SERVER=1; sglang serve --model-path m --dp-size 4 --nnodes 2";
    let ranks = script(&format!("{command} --node-rank 1")).ranks;
    assert_eq!(ranks.routing, RankRouting::PortPerRank);
    assert_eq!((ranks.first, ranks.local), (Some(2), Some(2)));
    assert!(!ranks.is_follower && !ranks.reaches_all);
}
