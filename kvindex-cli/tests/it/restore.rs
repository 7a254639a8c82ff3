//! Tests of `kvindex register --file`, with the backup that docs/operate/recovery.md describes.

use kvindex_testkit::engine::ScriptedEngine;
use kvindex_testkit_node::{Finished, ServerProcess};
use serde_json::{Value, json};

use crate::node::{Folder, KVINDEX};
use crate::round_trip::filled;

/// Returns the workers' definitions, without the state of their streams and their engines.
fn definitions(node: &ServerProcess) -> Vec<Value> {
    let mut listed = node.json(&["workers"]);
    let workers = listed["workers"].as_array_mut().unwrap();
    for worker in workers.iter_mut() {
        let streams = worker["streams"].as_array_mut().unwrap();
        streams.retain(|stream| !stream["endpoint"].is_null());
        for stream in streams {
            stream["trust"].take();
        }
        for state in ["served", "problems", "described", "ranks"] {
            worker[state].take();
        }
    }
    std::mem::take(workers)
}

#[test]
fn backup_restores_every_kind_of_registration_and_can_be_repeated() {
    let folder = Folder::new("restore");
    let config = folder.file("kvindex.toml");
    std::fs::write(
        &config,
        "[[workers]]\nworker_id = \"configured\"\nmodel = \"m\"\n",
    )
    .unwrap();
    let engines = [(); 3].map(|()| ScriptedEngine::start());
    let [plain, renamed, with_id] = engines.each_ref().map(|engine| engine.address());
    let old = filled(&["--config", &config]);
    for registration in [
        format!("{plain}"),
        format!("{renamed} --model alias --weights v1"),
        format!("own-id --address {with_id} --tenant acme"),
        "written --model m --address https://127.0.0.2:1 --endpoint tcp://127.0.0.1:1 --data-parallel-size 2 \
         --replay-endpoint tcp://127.0.0.1:11 --topic kv --engine-version 0.33.0 --role prefill --group g \
         --connector nixl --peer-port 7 --shared-store s --copies set --gap-policy keep_as_suspect --offload-chunk 4 \
         --hash-algorithm sha256 --kv-group 0:full_attention:16 --hidden-identity unused --cleared all_tiers"
            .into(),
    ] {
        let words: Vec<&str> = registration.split_whitespace().collect();
        old.ok(&[&["register"], &words[..]].concat());
    }
    old.ok(&["drain", "b"]);
    let backup = folder.file("workers.json");
    std::fs::write(&backup, old.ok(&["workers", "--output", "json"])).unwrap();
    let mut expected = definitions(&old);
    expected.retain(|worker| worker["worker_id"] != "configured");
    drop(old);

    let new = KVINDEX.serve(&[]);
    for outcome in ["created", "unchanged"] {
        let Finished { code, out, err } = new.run(&["register", "--file", &backup]);
        assert_eq!(code, 0, "{out}{err}");
        assert_eq!(out.matches(&format!(": {outcome}")).count(), 6, "{out}");
        assert!(err.contains("configured: skipped"), "{err}");
        assert_eq!(definitions(&new), expected);
    }
}

#[test]
fn bad_file_is_refused_by_entry_and_field_before_anything_changes() {
    let node = KVINDEX.serve(&[]);
    let folder = Folder::new("restore-bad");
    let path = folder.file("workers.json");
    let good = json!({"worker_id": "a", "model": "m"});
    let after_good = |entry: Value| json!({"workers": [good, entry]}).to_string();
    for (text, expected) in [
        ("{\"workers\": [".to_owned(), "not JSON"),
        ("{}".to_owned(), "no list `workers`"),
        (
            after_good(json!({"worker_id": "b", "model": 7})),
            "[1] (\"b\"): model: ",
        ),
        (
            after_good(json!({"worker_id": "b", "modle": "m"})),
            "[1] (\"b\"): modle: ",
        ),
        (
            after_good(json!({"worker_id": "b", "model": "m", "address": "x"})),
            "[1] (\"b\"): address: ",
        ),
        (after_good(good.clone()), "[1] (\"a\"): worker_id: "),
    ] {
        std::fs::write(&path, &text).unwrap();
        let Finished { code, err, .. } = node.run(&["register", "--file", &path]);
        assert!(code == 2 && err.contains(expected), "{text}: {err}");
    }
    assert_eq!(definitions(&node), Vec::<Value>::new());
    let with_flag = node.run(&["register", "--file", &path, "--weights", "v2"]);
    assert!(
        with_flag.err.contains("cannot be used with"),
        "{}",
        with_flag.err
    );
}

/// A restore must not make a tenant's worker the operator's, because the node would then send it
/// the engines' API key.
#[test]
fn worker_of_a_tenant_stays_one_when_the_operator_restores_it() {
    let folder = Folder::new("restore-tenant");
    let key = folder.file("engine-key");
    std::fs::write(&key, "secret").unwrap();
    let node = KVINDEX.serve(&["--engine-key-file", &key]);
    let engine = ScriptedEngine::start();
    let address = engine.address().to_string();
    let id = format!("acme/{address}");
    let saved = json!({"worker_id": id, "tenant": "acme", "model": "alias", "address": address, "by_tenant": true,
                       "engine_fields": ["engine", "engine_version", "role", "streams"]});
    let backup = folder.file("workers.json");
    std::fs::write(&backup, json!({"workers": [saved]}).to_string()).unwrap();
    node.ok(&["register", "--file", &backup]);

    let restored = &definitions(&node)[0];
    for (field, value) in saved.as_object().unwrap() {
        assert_eq!(&restored[field], value, "{field}");
    }
    let requests = engine.requests();
    assert!(!requests.is_empty());
    assert!(
        requests
            .iter()
            .all(|request| request.header("authorization").is_empty())
    );
}
