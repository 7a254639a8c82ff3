//! The check on events of real engines: the correct profile matches, every wrong one differs.

use kvindex_core::EngineBlockHash;
use kvindex_core::engine::Release;
use kvindex_core::hash::ExtraKey;
use kvindex_emulator::recording::{EngineKind, Header, Recording, cases_dir};

use super::*;
use crate::decode::decode;

fn recording(case: &str) -> Recording {
    Recording::open(&cases_dir().join(case)).unwrap()
}

fn parse(header: &Header, configured: Settings<'_>) -> HashProfile {
    let version = header.version;
    let release = Release::new(version.major, version.minor, version.patch);
    HashProfile::parse(
        configured.algorithm,
        configured.hash_seed,
        configured.none_hash,
        Some(release),
    )
    .unwrap()
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Returns the verdicts for each engine of a case, in order.
fn verdicts(recording: &Recording, profile: HashProfile) -> Vec<Vec<CheckUpdate>> {
    let engines = recording.header.engines.iter();
    engines
        .map(|engine| {
            let mut check = ProfileCheck::new(profile, ProfileRelease::Known);
            let records = recording
                .records
                .iter()
                .filter(|record| record.engine == engine.index);
            let verdicts = records.filter_map(|record| {
                if record.seq == 0 {
                    check.restart();
                }
                check.check_batch(&decode(&record.payload).unwrap().batch)
            });
            verdicts.collect()
        })
        .collect()
}

fn last_states(recording: &Recording, profile: HashProfile) -> Vec<HashCheck> {
    let last = |verdicts: Vec<CheckUpdate>| {
        verdicts
            .last()
            .map_or(HashCheck::Unchecked, |verdict| verdict.state)
    };
    verdicts(recording, profile).into_iter().map(last).collect()
}

const ZEROS: &str = "0000000000000000000000000000000000000000000000000000000000000000";
const SHORT: &str = "00000000000000000000000000000000";

/// Configuration of a hash profile.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Settings<'a> {
    algorithm: &'a str,
    hash_seed: Option<&'a str>,
    none_hash: Option<&'a str>,
}

fn settings<'a>(
    algorithm: &'a str,
    hash_seed: Option<&'a str>,
    none_hash: Option<&'a str>,
) -> Settings<'a> {
    Settings {
        algorithm,
        hash_seed,
        none_hash,
    }
}

#[test]
fn only_the_correct_profile_matches() {
    let xxhash = recording("xxhash-cbor");
    let none_hash = hex(xxhash.header.engines[0].none_hash.as_deref().unwrap());
    let cases: [(&str, Settings<'_>); 6] = [
        ("basic", settings("sha256", None, None)),
        ("basic-pyhashseed0", settings("sha256", Some("0"), None)),
        ("bytes-cbor", settings("sha256_cbor", None, None)),
        (
            "xxhash-cbor",
            settings("xxhash_cbor", None, Some(&none_hash)),
        ),
        ("sglang-v0.5.23", settings("sglang", None, None)),
        (
            "dynamo-sglang-v0.5.23",
            settings("sglang_dynamo", None, None),
        ),
    ];
    let vllm: [Settings<'_>; 10] = [
        settings("sha256", None, None),
        settings("sha256", Some("0"), None),
        settings("sha256", Some("7"), None),
        settings("sha256", None, Some(ZEROS)),
        settings("sha256_cbor", None, None),
        settings("sha256_cbor", Some("0"), None),
        settings("xxhash", Some("7"), None),
        settings("xxhash", None, Some(SHORT)),
        settings("xxhash_cbor", Some("0"), None),
        settings("xxhash_cbor", None, Some(SHORT)),
    ];
    let sglang: [Settings<'_>; 2] = [
        settings("sglang", None, None),
        settings("sglang_dynamo", None, None),
    ];
    for (case, right) in cases {
        let recording = recording(case);
        let header = &recording.header;
        let engines = header.engines.len();
        assert_eq!(
            last_states(&recording, parse(header, right)),
            vec![HashCheck::Matches; engines],
            "{case}"
        );
        let all = if header.engine == EngineKind::Vllm {
            &vllm[..]
        } else {
            &sglang[..]
        };
        let wrong: Vec<_> = all
            .iter()
            .filter(|configured| **configured != right)
            .collect();
        assert_eq!(
            wrong.len(),
            all.len() - usize::from(case != "xxhash-cbor"),
            "{case}"
        );
        for configured in wrong {
            let states = last_states(&recording, parse(header, *configured));
            assert_eq!(
                states,
                vec![HashCheck::Differs; engines],
                "{case} {configured:?}"
            );
        }
    }
}

/// An engine's own profile is never reported as wrong, in any recorded case.
#[test]
fn no_recorded_engine_differs_from_its_own_profile() {
    let mut states = Vec::new();
    for entry in std::fs::read_dir(cases_dir()).unwrap() {
        let name = entry.unwrap().file_name().into_string().unwrap();
        let Some(case) = name.strip_suffix(".kvrec.gz") else {
            continue;
        };
        let recording = recording(case);
        let header = &recording.header;
        let engine = &header.engines[0];
        let none_hash = engine.none_hash.as_deref().map(hex);
        let algorithm = match (header.engine, engine.dynamo_format) {
            (EngineKind::Vllm, _) => engine.hash_algo.as_deref().unwrap(),
            (EngineKind::Sglang, true) => "sglang_dynamo",
            (EngineKind::Sglang, false) => "sglang",
        };
        let profile = parse(header, settings(algorithm, None, none_hash.as_deref()));
        for (engine, verdicts) in verdicts(&recording, profile).iter().enumerate() {
            let differs = verdicts
                .iter()
                .find(|verdict| verdict.state == HashCheck::Differs);
            assert_eq!(differs, None, "{case}, engine {engine}");
            states.push((
                case.to_owned(),
                verdicts.last().map(|verdict| verdict.state),
            ));
        }
    }
    let unchecked: Vec<_> = states.iter().filter(|(_, state)| state.is_none()).collect();
    assert!(
        states.len() > 60 && unchecked.is_empty(),
        "{} engines, unchecked: {unchecked:?}",
        states.len()
    );
}

#[test]
fn wrong_release_is_detected_by_salts_and_images() {
    let recording = recording("basic");
    let older = HashProfile::parse(
        "sha256",
        None,
        Some(&hex(recording.header.engines[0]
            .none_hash
            .as_deref()
            .unwrap())),
        Some(Release::new(0, 30, 0)),
    );
    assert_eq!(
        last_states(&recording, older.unwrap()),
        [HashCheck::Differs; 2]
    );
}

#[test]
fn difference_is_reported_once_with_both_hashes() {
    let recording = recording("basic");
    let wrong = parse(&recording.header, settings("sha256", Some("0"), None));
    for verdicts in verdicts(&recording, wrong) {
        let [
            CheckUpdate {
                state: HashCheck::Differs,
                difference: Some(difference),
            },
        ] = verdicts[..]
        else {
            panic!("{verdicts:?}");
        };
        assert_ne!(difference.expected, difference.announced);
    }
}

#[test]
fn restarted_engine_is_checked_again() {
    let first = recording("basic");
    let second = recording("basic-pyhashseed0");
    let mut check = ProfileCheck::new(
        parse(&first.header, settings("sha256", None, None)),
        ProfileRelease::Known,
    );
    let mut states = Vec::new();
    for recording in [first, second] {
        check.restart();
        for record in recording.records.iter().filter(|record| record.engine == 0) {
            let verdict = check.check_batch(&decode(&record.payload).unwrap().batch);
            states.extend(verdict.map(|verdict| verdict.state));
        }
    }
    assert_eq!(states, [HashCheck::Matches, HashCheck::Differs]);
}

/// Events of vLLM 0.11 contain neither salts nor images, so a single difference may have such a
/// cause. Several count as a mismatch, and an equal block reverts that.
#[test]
fn events_without_salts_need_several_differences() {
    let recording = recording("basic-v0.11.0");
    let right = settings("sha256", Some("0"), None);
    let wrong = settings("sha256", Some("1"), None);
    assert_eq!(
        last_states(&recording, parse(&recording.header, right)),
        [HashCheck::Matches; 2]
    );
    let mut check = ProfileCheck::new(parse(&recording.header, wrong), ProfileRelease::Known);
    let is_root =
        |event: &KvEvent| matches!(event, KvEvent::BlockStored(stored) if stored.parent.is_none());
    let roots: Vec<EventBatch> = recording
        .records
        .iter()
        .filter(|record| record.engine == 0)
        .flat_map(|record| decode(&record.payload).unwrap().batch.events)
        .filter(is_root)
        .map(|root| EventBatch::new(vec![root]))
        .collect();
    let states: Vec<_> = roots
        .iter()
        .map(|root| check.check_batch(root).map(|verdict| verdict.state))
        .collect();
    let reported = states.iter().position(Option::is_some);
    assert_eq!(
        (reported, states.iter().flatten().count()),
        (Some(MISMATCH_THRESHOLD - 1), 1),
        "{states:?}"
    );
    check.profile = parse(&recording.header, right);
    let back = roots.iter().find_map(|root| check.check_batch(root));
    assert_eq!(
        back,
        Some(CheckUpdate {
            state: HashCheck::Matches,
            difference: None
        })
    );
}

#[test]
fn repeated_image_is_no_proof_with_pickle_hashes() {
    let event = |identifiers: [&str; 2]| {
        let item = |(identifier, offset): (&str, i64)| ExtraKey::Item {
            identifier: identifier.into(),
            offset,
        };
        BlockStored::new(vec![EngineBlockHash(1)], vec![7; 16], 16)
            .with_carries_extra_keys(true)
            .with_extra_keys(vec![
                identifiers.into_iter().zip([0, 8]).map(item).collect(),
            ])
    };
    let proof = |algorithm, identifiers| {
        let profile =
            HashProfile::parse(algorithm, Some("0"), None, Some(Release::new(0, 33, 0))).unwrap();
        profile
            .compare(&event(identifiers), ProfileRelease::Known, BLOCKS_PER_EVENT)
            .unwrap()
            .difference
            .unwrap()
            .conclusive
    };
    assert!(proof("sha256", ["a", "b"]) && proof("sha256_cbor", ["a", "a"]));
    assert!(!proof("sha256", ["a", "a"]));
}
