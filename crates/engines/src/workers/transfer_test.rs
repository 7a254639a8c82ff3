//! Tests of which engines may pull from each other, and of which pairs cannot work.

use kvindex_core::command::GapPolicy;
use serde_json::{Value, json};

use super::*;
use crate::workers::{CheckedWorker, PairCheck, PairFault, PairProfile};
use crate::{EngineDescription, ReportGap};

const COMMIT: &str = "0123456789abcdef0123456789abcdef01234567";
const OTHER_COMMIT: &str = "89abcdef0123456789abcdef0123456789abcdef";

/// Returns the account of an engine with this connector that tells every property but the label.
fn full_account(connector: Connector) -> TransferSettings {
    let mut reported = TransferSettings {
        connectors: [connector].into(),
        lists_all_connectors: true,
        peer_port: (connector == Connector::Offloading).then_some(5710),
        ..TransferSettings::default()
    };
    for property in KvProperty::VARIANTS {
        if *property != KvProperty::Weights {
            reported.identity.set(*property, "same");
        }
    }
    reported.identity.set(KvProperty::Revision, COMMIT);
    reported
}

/// Returns the account of vLLM with a peer tier, without its development mode.
fn partial_account() -> TransferSettings {
    let mut reported = TransferSettings {
        connectors: [Connector::Offloading].into(),
        ..TransferSettings::default()
    };
    reported.identity.set(KvProperty::ModelPath, "/models/m");
    reported
}

/// Returns a worker with two ranks, with the fields in `written`, whose engine has given this
/// account.
fn worker(written: &Value, reported: TransferSettings) -> WorkerDefinition {
    let mut fields = json!({
        "worker_id": "a", "model": "m", "address": "10.0.0.7:8000", "endpoint": "tcp://10.0.0.7:5557",
        "data_parallel_size": 2,
    });
    for (name, value) in written.as_object().unwrap() {
        fields[name] = value.clone();
    }
    let raw: RawWorker = serde_json::from_value(fields).unwrap();
    let mut worker = raw.check(GapPolicy::Purge).unwrap();
    worker.transfer.reported = Some(Box::new(reported));
    worker
}

fn changed(reported: TransferSettings, property: KvProperty) -> TransferSettings {
    with_value(reported, property, OTHER_COMMIT)
}

fn with_value(
    mut reported: TransferSettings,
    property: KvProperty,
    value: &str,
) -> TransferSettings {
    reported.identity.set(property, value);
    reported
}

#[test]
fn pulls_need_a_label_or_a_commit() {
    let key = |written: &Value, revision: &str| {
        let reported = full_account(Connector::Offloading);
        worker(
            written,
            with_value(reported, KvProperty::Revision, revision),
        )
        .pull_key()
    };
    let long_branch = "x".repeat(COMMIT.len());
    for revision in [
        KvIdentity::DEFAULT,
        "main",
        "v1.0",
        &COMMIT[..7],
        &long_branch,
    ] {
        let unlabelled = key(&json!({}), revision);
        assert_eq!(unlabelled, Err(NoPulls::UnpinnedWeights), "{revision}");
        assert!(key(&json!({"weights": "v1"}), revision).is_ok());
    }
    assert!(key(&json!({}), COMMIT).is_ok());
}

#[test]
fn every_difference_changes_the_key_also_under_one_label() {
    let reported = || full_account(Connector::Offloading);
    for written in [json!({}), json!({"weights": "v1"})] {
        let key = worker(&written, reported()).pull_key().unwrap();
        for property in &KvProperty::VARIANTS[1..] {
            let other = worker(&written, changed(reported(), *property));
            assert_ne!(other.pull_key().unwrap(), key, "{property:?}");
        }
    }
    let key = |written: Value| worker(&written, reported()).pull_key().unwrap();
    assert_eq!(
        key(json!({})),
        key(json!({"worker_id": "b", "address": "10.0.0.8:8000", "peer_port": 6000}))
    );
    for written in [
        json!({"tenant": "t"}),
        json!({"model": "n"}),
        json!({"weights": "v1"}),
    ] {
        assert_ne!(key(written), key(json!({})));
    }
    assert_ne!(key(json!({"weights": "v1"})), key(json!({"weights": "v2"})));
}

#[test]
fn what_is_unknown_prevents_pulls() {
    let stated = json!({"weights": "v1", "peer_port": 5710});
    let with = |field: &str, value: Value| {
        let mut written = stated.clone();
        written[field] = value;
        written
    };
    let mut without_events = with("endpoint", json!(""));
    without_events["data_parallel_size"] = json!(0);
    for (written, expected) in [
        (
            with("weights", json!("")),
            NoPulls::UnknownIdentity(KvProperty::Revision),
        ),
        (with("peer_port", json!(0)), NoPulls::UnknownPeerPort),
        (with("peer_port", json!(65_535)), NoPulls::UnknownPeerPort),
        (
            with("peer_host", json!("localhost")),
            NoPulls::LocalPeerHost,
        ),
        (with("peer_host", json!("0.0.0.0")), NoPulls::LocalPeerHost),
        (without_events, NoPulls::NoEvents),
    ] {
        assert_eq!(
            worker(&written, partial_account()).pull_key(),
            Err(expected),
            "{written}"
        );
    }
    let nixl = worker(&stated, full_account(Connector::Nixl));
    assert_eq!(nixl.pull_key(), Err(NoPulls::NoPeerTier));

    let mut labelled = worker(&stated, partial_account());
    assert!(labelled.pull_key().is_ok());
    let expected = PeerAddress {
        host: "10.0.0.7".into(),
        port: 5711,
    };
    assert_eq!(labelled.peer_address(DpRank(1)), Some(expected));
    labelled.transfer.reported = None;
    assert_eq!(labelled.pull_key(), Err(NoPulls::NotAsked));
}

#[test]
fn engine_of_a_tenant_cannot_name_another_host() {
    let mut reported = full_account(Connector::Offloading);
    reported.peer_host = Some("10.9.9.9".into());
    let mut worker = worker(&json!({}), reported);
    assert_eq!(worker.peer_address(DpRank(0)).unwrap().host, "10.9.9.9");
    worker.by_tenant = true;
    assert_eq!(worker.peer_address(DpRank(0)).unwrap().host, "10.0.0.7");
}

#[test]
fn long_values_are_bounded_and_stay_distinct() {
    let stored = |value: &str| {
        let mut identity = KvIdentity::default();
        identity.set(KvProperty::ModelPath, value);
        identity.get(KvProperty::ModelPath).unwrap().to_owned()
    };
    let long = "x".repeat(5000);
    assert!(stored(&long).len() < 64 && !stored("a\nb").contains('\n'));
    assert_ne!(stored(&long), stored(&format!("{long}y")));
}

#[test]
fn only_a_complete_account_replaces_the_last_one_and_plain_engines_have_none() {
    let mut description = EngineDescription::default();
    description.transfer.settings = partial_account();
    let mut plain = worker(&json!({}), partial_account());
    plain.transfer.reported = None;
    assert_eq!(plain.completed(&description).unwrap(), plain);

    let prefill = worker(&json!({"role": "prefill"}), full_account(Connector::Nixl));
    let connectors =
        |reported: &EngineDescription| prefill.completed(reported).unwrap().connectors();
    assert_eq!(connectors(&description), [Connector::Offloading]);
    description.transfer.gap = Some(ReportGap::Metrics);
    assert_eq!(connectors(&description), [Connector::Nixl]);
}

/// Returns the fault of the prefill worker.
fn fault(
    prefill: TransferSettings,
    decode: TransferSettings,
    decode_settings: &Value,
) -> Option<PairFault> {
    let mut written = decode_settings.clone();
    written["worker_id"] = json!("d");
    written["role"] = json!("decode");
    let workers = [
        worker(&json!({"role": "prefill"}), prefill),
        worker(&written, decode),
    ];
    let checked = workers.iter().map(|definition| CheckedWorker {
        definition,
        is_withdrawn: false,
    });
    PairCheck::new(checked, &PairProfile::from_worker).find_fault(&workers[0])
}

/// Returns the message for each of these NIXL workers, which differ in one property. An id begins
/// with the role, and may end with `drained`.
fn messages(property: KvProperty, workers: &[(&str, &str)]) -> Vec<String> {
    let define = |(id, value): &(&str, &str)| {
        let role = id.split('-').next();
        let reported = with_value(full_account(Connector::Nixl), property, value);
        worker(&json!({"worker_id": id, "role": role}), reported)
    };
    let workers: Vec<_> = workers.iter().map(define).collect();
    let checked = workers.iter().map(|definition| CheckedWorker {
        definition,
        is_withdrawn: definition.spec.id.as_str().ends_with("drained"),
    });
    let check = PairCheck::new(checked, &PairProfile::from_worker);
    let faults = workers.iter().map(|worker| check.find_fault(worker));
    faults
        .map(|fault| fault.as_ref().map(ToString::to_string).unwrap_or_default())
        .collect()
}

#[test]
fn only_an_engine_without_a_partner_is_reported_with_what_it_does() {
    let mut workers = vec![
        ("prefill-a", "a"),
        ("decode-a", "a"),
        ("decode-b", "b"),
        ("prefill-b-drained", "b"),
    ];
    let alone = "the engine cannot form a pair with prefill-a: its revision is \"b\", and the other's \"a\"; it has \
        no other partner, so it must compute prompts itself";
    assert_eq!(
        messages(KvProperty::Revision, &workers),
        ["", "", alone, ""]
    );
    workers.push(("prefill-b", "b"));
    assert_eq!(messages(KvProperty::Revision, &workers), [""; 5]);
    workers.push(("prefill-c", "c"));
    let idle = messages(KvProperty::Revision, &workers).remove(5);
    assert!(idle.ends_with("so it serves no prompts"), "{idle}");
}

#[test]
fn pair_has_a_fault_only_if_it_is_known_not_to_work() {
    let nixl = || full_account(Connector::Nixl);
    let silent = TransferSettings::default;
    let without_connector = TransferSettings {
        connectors: BTreeSet::new(),
        lists_all_connectors: false,
        ..nixl()
    };
    let none = TransferSettings {
        connectors: BTreeSet::new(),
        ..nixl()
    };
    let mut multi = nixl();
    multi.connectors.insert(Connector::Offloading);
    let store = || full_account(Connector::SharedStore);
    let same = json!({});
    for (prefill, decode, written) in [
        (silent(), silent(), &same),
        (nixl(), without_connector.clone(), &same),
        (multi, nixl(), &same),
        (nixl(), changed(nixl(), KvProperty::Parallelism), &same),
        (nixl(), changed(nixl(), KvProperty::BlockSize), &same),
        (nixl(), store(), &json!({"pd_group": "other"})),
        (nixl(), store(), &json!({"tenant": "other"})),
        (nixl(), store(), &json!({"connector": "nixl"})),
    ] {
        assert_eq!(fault(prefill, decode, written), None, "{written}");
    }
    let offloading = || full_account(Connector::Offloading);
    for (prefill, decode, written, text) in [
        (none, nixl(), &same, "has no KV connector"),
        (
            nixl(),
            store(),
            &same,
            "its connector is nixl, and the other's shared_store",
        ),
        (
            silent(),
            silent(),
            &json!({"engine": "sglang"}),
            "one is vLLM",
        ),
        (
            nixl(),
            changed(nixl(), KvProperty::Revision),
            &same,
            "its revision is",
        ),
        (
            nixl(),
            changed(nixl(), KvProperty::KvCacheType),
            &same,
            "its kv_cache_type is",
        ),
        (
            offloading(),
            changed(offloading(), KvProperty::BlockSize),
            &same,
            "its block_size is",
        ),
        (
            full_account(Connector::Mooncake),
            without_connector,
            &same,
            "on port 8998",
        ),
        (
            partial_account(),
            silent(),
            &same,
            "peer tier has no known address",
        ),
    ] {
        let message = fault(prefill, decode, written).unwrap().to_string();
        assert!(message.contains(text), "{message}");
    }
}

#[test]
fn command_line_that_may_hide_flags_allows_no_pulls() {
    let mut written = TransferSettings::default();
    for property in [
        KvProperty::Revision,
        KvProperty::DataType,
        KvProperty::Quantization,
        KvProperty::KvCacheType,
        KvProperty::BlockSize,
    ] {
        written.identity.set(property, COMMIT);
    }
    let mut worker = worker(&json!({"peer_port": 5710}), partial_account());
    worker.transfer.from_pod = Some(Box::new(written));
    let unknown = NoPulls::UnknownIdentity(KvProperty::ModelOverrides);
    assert_eq!(worker.pull_key(), Err(unknown));
}

#[test]
fn remedy_is_the_label_only_where_equal_labels_help() {
    let nixl = || full_account(Connector::Nixl);
    let unpinned = with_value(nixl(), KvProperty::Revision, KvIdentity::DEFAULT);
    let other_files = changed(nixl(), KvProperty::ModelFiles);
    let other_overrides = changed(nixl(), KvProperty::ModelOverrides);
    for (decode, written, cause, is_label) in [
        (nixl(), json!({"weights": "v2"}), "has a label", true),
        (unpinned, json!({}), "has a known revision", true),
        (other_files, json!({}), "different volumes", true),
        (other_overrides, json!({}), "its model_overrides is", false),
    ] {
        let fault = fault(nixl(), decode, &written).unwrap();
        assert!(fault.to_string().contains(cause), "{fault}");
        assert_eq!(fault.remedy().contains("kvindex.io/weights"), is_label);
    }
}
