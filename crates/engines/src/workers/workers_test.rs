//! Tests of worker definitions.

use super::*;

fn raw() -> RawWorker {
    RawWorker {
        worker_id: "vllm-0".into(),
        model: "llama".into(),
        ..RawWorker::default()
    }
}

fn check_error(raw: RawWorker) -> FieldError {
    raw.check(GapPolicy::Purge).unwrap_err()
}

#[test]
fn defaults_are_filled_in() {
    let definition = raw().check(GapPolicy::KeepAsSuspect).unwrap();
    assert_eq!(definition.spec.tenant, DEFAULT_TENANT);
    assert_eq!(definition.spec.engine, EngineKind::Vllm);
    assert_eq!(definition.gap_policy, GapPolicy::KeepAsSuspect);
    assert!(definition.streams.is_empty());
}

#[test]
fn errors_name_the_field() {
    assert_eq!(
        check_error(RawWorker {
            worker_id: String::new(),
            ..raw()
        })
        .field,
        "worker_id"
    );
    assert_eq!(
        check_error(RawWorker {
            model: String::new(),
            ..raw()
        })
        .field,
        "model"
    );
    let engine = check_error(RawWorker {
        engine: "tgi".into(),
        ..raw()
    });
    assert_eq!(
        (
            engine.field.as_str(),
            engine.message.contains("vllm, sglang")
        ),
        ("engine", true)
    );
    assert_eq!(
        check_error(RawWorker {
            copies: "many".into(),
            ..raw()
        })
        .field,
        "copies"
    );
    assert_eq!(
        check_error(RawWorker {
            gap_policy: "hope".into(),
            ..raw()
        })
        .field,
        "gap_policy"
    );
    let labels = [("a\nb".to_owned(), "c".to_owned())].into();
    assert_eq!(check_error(RawWorker { labels, ..raw() }).field, "labels");
}

#[test]
fn streams_are_listed_or_computed_not_both() {
    let streams = vec![RawStream {
        endpoint: "tcp://h:1".into(),
        ..RawStream::default()
    }];
    let both = RawWorker {
        streams: streams.clone(),
        endpoint: "tcp://h:9".into(),
        ..raw()
    };
    assert_eq!(check_error(both).field, "endpoint");
    let definition = RawWorker { streams, ..raw() }
        .check(GapPolicy::Purge)
        .unwrap();
    assert_eq!(definition.streams[0].endpoint, "tcp://h:1");
    let computed = RawWorker {
        endpoint: "tcp://h:9".into(),
        ..raw()
    }
    .check(GapPolicy::Purge)
    .unwrap();
    assert_eq!(
        (
            computed.streams.len(),
            computed.streams[0].endpoint.as_str()
        ),
        (1, "tcp://h:9")
    );
}

#[test]
fn differences_name_both_values() {
    let first = RawWorker {
        address: Some("10.0.0.1:8000".into()),
        ..raw()
    }
    .check(GapPolicy::Purge)
    .unwrap();
    let second = RawWorker {
        address: Some("10.0.0.2:8000".into()),
        ..raw()
    }
    .check(GapPolicy::Purge)
    .unwrap();
    assert_eq!(
        first.differences(&second),
        [r#"address is "10.0.0.1:8000", not "10.0.0.2:8000""#]
    );
    assert!(first.differences(&first).is_empty());
    assert!(first.keeps_blocks_under(&second, kvindex_core::internal::Version::NEWEST));
    let sglang = RawWorker {
        engine: "sglang".into(),
        ..raw()
    }
    .check(GapPolicy::Purge)
    .unwrap();
    assert!(!first.keeps_blocks_under(&sglang, kvindex_core::internal::Version::NEWEST));
}

#[test]
fn version_that_becomes_known_keeps_the_blocks_unless_it_changes_their_hashes() {
    let with = |version: &str| {
        RawWorker {
            engine_version: Some(version.into()),
            ..raw()
        }
        .check(GapPolicy::Purge)
        .unwrap()
    };
    assert!(with("").keeps_blocks_under(&with("0.35.0"), kvindex_core::internal::Version::NEWEST));
    assert!(!with("").keeps_blocks_under(&with("0.17.0"), kvindex_core::internal::Version::NEWEST));
    assert!(
        !with("0.34.0")
            .keeps_blocks_under(&with("0.35.0"), kvindex_core::internal::Version::NEWEST)
    );
}

#[test]
fn old_sglang_is_refused_whether_its_version_is_written_or_told() {
    let written = check_error(RawWorker {
        engine: "sglang".into(),
        engine_version: Some("0.5.5".into()),
        ..raw()
    });
    assert_eq!(written.field, "engine_version");
    for part in ["SGLang 0.5.5 is not supported", "0.5.6 or later"] {
        assert!(written.message.contains(part), "{written}");
    }
    let reported = crate::EngineDescription {
        kind: Some(EngineKind::Sglang),
        version: Some("0.5.5".into()),
        ..Default::default()
    };
    for engine_version in [None, Some("0.5.23".into())] {
        let worker = RawWorker {
            address: Some("10.0.0.7:8000".into()),
            engine_version,
            ..RawWorker::default()
        };
        let error = worker
            .check(GapPolicy::Purge)
            .unwrap()
            .completed(&reported)
            .unwrap_err();
        assert_eq!(error.to_string(), written.to_string());
    }
}
