//! Compares computed engine hashes with those of recorded vLLM engines for every prompt: adapters,
//! salts, images, lookahead, four algorithms, three releases, blocks of 16 to 64 tokens.

use kvindex_core::engine::Release;
use kvindex_core::internal::mirror::{
    HashProfile, MirrorItem, MirrorLora, MirrorPrompt, VllmProfile,
};
use kvindex_emulator::recording::{
    EngineHeader, EngineKind, Header, Query, Recording, Truth, cases_dir,
};

pub(crate) fn profile(header: &Header, engine: &EngineHeader) -> HashProfile {
    let hex = |bytes: &[u8]| {
        bytes
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect::<String>()
    };
    let none_hash = engine.none_hash.as_deref().map(hex);
    let version = header.version;
    let release = Some(Release::new(version.major, version.minor, version.patch));
    let algorithm = engine.hash_algo.as_deref().unwrap();
    match HashProfile::parse(algorithm, None, none_hash.as_deref(), release).unwrap() {
        HashProfile::Vllm(profile) => HashProfile::Vllm(VllmProfile {
            lookahead: engine.lookahead as usize,
            ..profile
        }),
        sglang @ HashProfile::Sglang(_) => sglang,
    }
}

fn mirrored(profile: &HashProfile, query: &Query, size: u32) -> Vec<u64> {
    let tokens: Vec<u64> = query.tokens.iter().copied().map(u64::from).collect();
    let item =
        |item: &kvindex_emulator::recording::MmItem| (item.offset as usize, item.length as usize);
    let items: Vec<MirrorItem<'_>> = query
        .mm
        .iter()
        .map(|mm| MirrorItem {
            identifier: &mm.identifier,
            offset: item(mm).0,
            length: item(mm).1,
        })
        .collect();
    let prompt = MirrorPrompt {
        lora: query.lora.as_ref().map(|lora| MirrorLora {
            name: &lora.name,
            id: lora.id,
            path: lora.path.as_deref(),
        }),
        cache_salt: query.salt.as_deref(),
        items: &items,
        ..MirrorPrompt::tokens(&tokens)
    };
    let hashes = profile.block_hashes(&prompt, size as usize).unwrap();
    hashes.iter().map(|hash| hash.wire.0).collect()
}

/// Checks that all computed hashes equal the engine's. Returns the number of prompts and blocks.
fn check(case: &str) -> (usize, usize) {
    let base = cases_dir().join(case);
    let header = Recording::open(&base).unwrap().header;
    let mut prompts = 0;
    let mut blocks = 0;
    for checkpoint in Truth::open(&base).unwrap() {
        let checkpoint = checkpoint.unwrap();
        for query in &checkpoint.queries {
            for (size, expected) in &query.block_hashes.0 {
                let engine = header
                    .engines
                    .iter()
                    .find(|engine| engine.hash_block_size() == *size)
                    .unwrap();
                let hashes = mirrored(&profile(&header, engine), query, *size);
                assert_eq!(
                    &hashes, expected,
                    "{case}, checkpoint {}",
                    checkpoint.checkpoint
                );
                prompts += 1;
                blocks += expected.len();
            }
        }
    }
    (prompts, blocks)
}

#[test]
fn computed_hashes_equal_those_of_recorded_engines() {
    let mut seen = Vec::new();
    for entry in std::fs::read_dir(cases_dir()).unwrap() {
        let name = entry.unwrap().file_name().into_string().unwrap();
        let Some(case) = name.strip_suffix(".kvrec.gz") else {
            continue;
        };
        if Recording::open(&cases_dir().join(case))
            .unwrap()
            .header
            .engine
            != EngineKind::Vllm
        {
            continue; // recorded answers of SGLang have no hashes
        }
        let (prompts, blocks) = check(case);
        assert!(
            prompts > 0 && blocks > 0,
            "{case}: {prompts} prompts, {blocks} blocks"
        );
        seen.push(case.to_owned());
    }
    for needed in [
        "basic",
        "basic-v0.11.0",
        "basic-v0.20.2",
        "bytes-cbor",
        "xxhash-cbor",
        "lookahead3",
        "mixed-a",
    ] {
        assert!(
            seen.iter().any(|case| case == needed),
            "{needed} is missing: {seen:?}"
        );
    }
}
