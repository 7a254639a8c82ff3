//! Tests of which engines may form a pair.

use super::*;

/// Returns the profile for words of the form `NAME=VALUE`. A name is that of a property, or an
/// adapter's after `+`.
fn profile(words: &str) -> PairProfile {
    let fields = || words.split(' ').filter_map(|word| word.split_once('='));
    let property = |property: KvProperty| {
        let (_, value) = fields().find(|(name, _)| *name == property.name())?;
        Some(value)
    };
    let software = if words.contains("sglang") {
        EngineKind::Sglang
    } else {
        EngineKind::Vllm
    };
    let mut profile = PairProfile::new(software, vec![Connector::Nixl], property);
    let adapters = fields().filter(|(name, _)| name.starts_with('+'));
    let owned = adapters.map(|(name, path)| (name.to_owned(), path.to_owned()));
    profile.set_adapter_paths(&owned.collect());
    profile
}

/// Returns whether two engines pair without labels, and with equal ones. Neither their order nor
/// the other engines of the fleet may matter.
fn pairs([one, other]: [&str; 2]) -> [bool; 2] {
    ["", "weights=v1"].map(|label| {
        let one = profile(&format!("{one} {label}"));
        let other = profile(&format!("{other} {label}"));
        let is_allowed = one.conflict(&other).is_none();
        for fleet in [
            &[&one, &other][..],
            &[&other, &one],
            &[&one, &other, &one],
            &[&one, &other, &one, &other],
        ] {
            let pairing = Pairing::new(fleet);
            let classes = [0, 1].map(|position| pairing.class(position));
            assert_eq!(pairing.allows(classes[0], classes[1]), is_allowed);
            assert!(pairing.allows(classes[0], classes[0]));
        }
        is_allowed
    })
}

#[test]
fn known_difference_separates_engines_also_under_equal_labels() {
    for facts in [
        ["weights=v1", "weights=v2"],
        ["weights=default", "weights=v2"],
        ["weights=main", "weights=auto"],
        ["model_path=/a", "model_path=/b"],
        ["revision=a", "revision=b"],
        ["model_overrides=a", "model_overrides=b"],
        ["model_overrides=default", "model_overrides=b"],
        ["quantization=none", "quantization=fp8"],
        ["quantization=default", "quantization=fp8"],
        ["data_type=half", "data_type=bfloat16"],
        ["kv_cache_type=fp8", "kv_cache_type=fp8_e5m2"],
        ["kv_cache_type=auto", "kv_cache_type=fp8"],
        ["+sql=/a +chat=/c", "+sql=/b +chat=/c"],
        ["sglang engine_version=1", "sglang model_overrides=b"],
        ["sglang engine_version=1", "sglang quantization=fp8"],
    ] {
        assert_eq!(pairs(facts), [false, false], "{facts:?}");
    }
}

#[test]
fn equal_labels_excuse_the_origin_of_the_files_and_what_only_one_engine_shows() {
    for facts in [
        ["model_files=a", "model_files=b"],
        ["revision=r model_files=a", "revision=r model_files=b"],
        ["model_path=/m image=a", "model_path=/m image=b"],
        ["model_path=/m image=a", "model_path=/m model_files=b"],
        ["", "model_files=b"],
        ["", "weights=v1"],
        ["", "revision=b"],
        ["revision=default", "revision=b"],
        ["revision=main", "revision=b"],
        ["", "model_overrides=b"],
        ["revision=default", "revision=unreadable"],
        ["model_overrides=default", "model_overrides=unreadable"],
        ["model_overrides=b", "model_overrides=unreadable"],
        ["", "quantization=fp8"],
        ["data_type=auto", "data_type=float16"],
    ] {
        assert_eq!(pairs(facts), [false, true], "{facts:?}");
    }
}

#[test]
fn spellings_and_settings_of_a_role_separate_no_engines() {
    for facts in [
        ["revision=default", ""],
        ["revision=default", "revision=main"],
        ["model_overrides=default", ""],
        ["quantization=default", "quantization=none"],
        ["model_path=/mnt/models/", "model_path=/mnt/models"],
        ["data_type=half", "data_type=float16"],
        ["data_type=float", "data_type=float32"],
        ["kv_cache_type=fp8", "kv_cache_type=fp8_e4m3"],
        ["kv_cache_type=bf16", "kv_cache_type=bfloat16"],
        ["kv_cache_type=auto", "kv_cache_type=bfloat16"],
        ["model_path=org/m image=a", "model_path=org/m image=b"],
        ["model_files=a image=a", "model_files=a image=b"],
        ["model_path=org/m model_files=a", "model_path=org/m"],
        ["revision=unreadable", "revision=unreadable"],
        ["parallelism=1", "parallelism=8"],
        [
            "max_model_len=8 block_size=16",
            "max_model_len=9 block_size=64",
        ],
        ["+sql=/a/ +chat=/c", "+sql=/a +code=/d"],
    ] {
        assert_eq!(pairs(facts), [true, true], "{facts:?}");
    }
}

#[test]
fn labelled_pods_with_a_volume_and_an_adapter_each_share_one_class() {
    let profiles: Vec<_> = (0..100)
        .map(|number| profile(&format!("weights=v1 model_files={number} +{number}=/a")))
        .collect();
    let pairing = Pairing::new(&profiles.iter().collect::<Vec<_>>());
    assert!((0..100).all(|position| pairing.class(position) == pairing.class(0)));
}

#[test]
fn only_a_known_path_can_be_another_one() {
    assert!(profile("model_path=/v1").has_other_path("/v2"));
    assert!(!profile("model_path=/v1 revision=a weights=v1").has_other_path("/v1/"));
    assert!(!profile("revision=a").has_other_path("/v2"));
}
