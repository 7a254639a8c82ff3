//! Tests of which engines may form a pair.

use super::*;

/// Returns the allowed pairs as positions, such as `0-1 2-3`. Each engine is a list of words: `P`
/// or `D`, optionally `drained`, and `NAME=VALUE` for its `group` and its properties.
fn pairs(engines: &[&str]) -> String {
    let profiles: Vec<_> = engines.iter().copied().map(profile).collect();
    let members: Vec<_> = engines
        .iter()
        .zip(&profiles)
        .map(|(words, profile)| PairMember {
            role: if words.starts_with('P') {
                EngineRole::Prefill
            } else {
                EngineRole::Decode
            },
            group: field(words, "group"),
            profile,
            is_withdrawn: words.contains("drained"),
        })
        .collect();
    let pairing = Pairing::new(&members);
    let with_role = |role: EngineRole| {
        let numbered = members.iter().enumerate();
        numbered.filter(move |(_, member)| member.role == role && !member.is_withdrawn)
    };
    let mut pairs = Vec::new();
    for (first, prefill) in with_role(EngineRole::Prefill) {
        for (second, decode) in with_role(EngineRole::Decode) {
            let is_allowed = pairing.allows(pairing.class(first), pairing.class(second));
            if is_allowed && prefill.group == decode.group {
                pairs.push(format!("{first}-{second}"));
            }
        }
    }
    pairs.join(" ")
}

fn field<'a>(words: &'a str, name: &str) -> Option<&'a str> {
    let mut fields = words.split(' ').filter_map(|word| word.split_once('='));
    let (_, value) = fields.find(|(key, _)| *key == name)?;
    Some(value)
}

fn profile(words: &str) -> Arc<PairProfile> {
    let property = |property: KvProperty| field(words, property.name());
    let connectors = vec![Connector::Nixl];
    Arc::new(PairProfile::new(EngineKind::Vllm, connectors, property))
}

/// Like [`pairs`], for engines such as `Pa` that have the facts `a` or `b`.
fn rollout(engines: &str, [a, b]: [&str; 2]) -> String {
    let describe = |engine: &str| {
        let facts = if engine[1..].starts_with('a') { a } else { b };
        format!("{engine} {facts}")
    };
    let described: Vec<_> = engines.split(' ').map(describe).collect();
    let described: Vec<_> = described.iter().map(String::as_str).collect();
    pairs(&described)
}

#[test]
fn known_difference_separates_engines_at_every_step_of_a_rollout() {
    for facts in [
        ["weights=v1", "weights=v2"],
        ["weights=default", "weights=v2"],
        ["model_path=/a", "model_path=/b"],
        ["revision=a", "revision=b"],
        ["quantization=none", "quantization=fp8"],
        ["weights=main", "weights=auto"],
        ["data_type=half", "data_type=bfloat16"],
        ["kv_cache_type=fp8", "kv_cache_type=fp8_e5m2"],
        ["kv_cache_type=auto", "kv_cache_type=fp8"],
        ["weights=v1 revision=a", "weights=v1 revision=b"],
        ["weights=v1 model_path=/a", "weights=v1 model_path=/b"],
        ["group=g revision=a", "group=g revision=b"],
    ] {
        for (engines, expected) in [
            ("Pa Db", ""),
            ("Pa Da Pb", "0-1"),
            ("Pa Da Db", "0-1"),
            ("Pa Da Pb Db", "0-1 2-3"),
            ("Pa,drained Da Pb Db", "2-3"),
            ("Pa Da,drained Pb Db", "2-3"),
        ] {
            assert_eq!(rollout(engines, facts), expected, "{engines}: {facts:?}");
        }
    }
}

#[test]
fn doubt_separates_engines_only_while_each_has_a_partner_of_its_own_kind() {
    for facts in [
        ["model_files=a", "model_files=b"],
        ["revision=r model_files=a", "revision=r model_files=b"],
        ["revision=default", "revision=b"],
        ["revision=main", "revision=b"],
        ["", "revision=b"],
        ["model_path=/m image=a", "model_path=/m image=b"],
        ["model_files=a", "weights=v2"],
    ] {
        for (engines, expected) in [
            ("Pa Db", "0-1"),
            ("Pa Da Pb", "0-1 2-1"),
            ("Pa Da Db", "0-1 0-2"),
            ("Pa Da Pb Db", "0-1 2-3"),
            ("Pa,drained Da Pb Db", "2-1 2-3"),
            ("Pa Da,drained Pb Db", "0-3 2-3"),
            ("Pa Da Pb Db Pa,drained", "0-1 2-3"),
        ] {
            assert_eq!(rollout(engines, facts), expected, "{engines}: {facts:?}");
        }
    }
}

#[test]
fn engines_of_one_kind_are_never_separated() {
    for facts in [
        ["weights=v1 model_files=a", "weights=v1 model_files=b"],
        ["weights=v1 revision=default", "weights=v1 revision=b"],
        ["revision=default", ""],
        ["revision=default", "revision=main"],
        ["weights=v1 revision=main", "weights=v1 revision=b"],
        ["model_path=/mnt/models/", "model_path=/mnt/models"],
        ["data_type=half", "data_type=float16"],
        ["data_type=float", "data_type=float32"],
        ["data_type=auto", "data_type=bfloat16"],
        ["kv_cache_type=fp8", "kv_cache_type=fp8_e4m3"],
        ["kv_cache_type=bf16", "kv_cache_type=bfloat16"],
        ["kv_cache_type=auto", "kv_cache_type=bfloat16"],
        ["model_path=org/m image=a", "model_path=org/m image=b"],
        ["parallelism=1", "parallelism=8"],
    ] {
        assert_eq!(
            rollout("Pa Da Pb Db", facts),
            "0-1 0-3 2-1 2-3",
            "{facts:?}"
        );
    }
}

#[test]
fn engine_with_unknown_facts_does_not_join_engines_that_conflict() {
    let engines = ["P revision=a", "P", "D revision=b", "D weights=v1"];
    assert_eq!(pairs(&engines), "0-3 1-2 1-3");
}

#[test]
fn own_partner_is_in_the_same_group_and_has_no_conflict() {
    let in_two_groups = [
        "P group=g model_files=a",
        "D group=g model_files=b",
        "P group=h model_files=b",
        "D group=h model_files=a",
    ];
    assert_eq!(pairs(&in_two_groups), "0-1 2-3");
    let with_conflict = [
        "P model_files=a model_path=/x",
        "D model_files=a model_path=/y",
        "P model_files=b model_path=/x",
        "D model_files=b model_path=/x",
    ];
    assert_eq!(pairs(&with_conflict), "0-3 2-3");
}

#[test]
fn pods_with_a_volume_each_share_one_class() {
    let profiles: Vec<_> = (0..100)
        .map(|number| profile(&format!("model_files={number}")))
        .collect();
    let roles = [EngineRole::Prefill, EngineRole::Decode]
        .into_iter()
        .cycle();
    let members: Vec<_> = profiles
        .iter()
        .zip(roles)
        .map(|(profile, role)| PairMember {
            role,
            group: None,
            profile,
            is_withdrawn: false,
        })
        .collect();
    let pairing = Pairing::new(&members);
    assert_eq!(pairing.classes.len(), 1);
    assert!(pairing.allows(0, 0));
}

#[test]
fn only_a_known_path_can_be_another_one() {
    assert!(profile("model_path=/v1").has_other_path("/v2"));
    assert!(!profile("model_path=/v1 revision=a").has_other_path("/v1/"));
    assert!(!profile("revision=a").has_other_path("/v2"));
}
