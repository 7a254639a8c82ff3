//! Compares the index with recorded engines: every answer at every checkpoint of every case,
//! through the real decoder and the real index, by tokens and by engine block hashes, on every
//! tier. An answer that differs from the engine's own must be marked, and no case may be worse than
//! the reference model.

mod ask;
mod hash_mirrors;
mod judge;
mod page;
mod properties;
mod replay;
mod run;
mod score;

use kvindex_emulator::recording::cases_dir;

use kvindex_core::engine::HiddenIdentity;

use ask::View;
use judge::{Differences, Pinned, check};
use page::Row;
use replay::Setting;
use run::replay;

macro_rules! differences {
    ($high:literal, $low:literal) => {
        Differences {
            high: $high,
            low: $low,
        }
    };
}

macro_rules! cases {
    ($($name:ident: $case:literal $tokens:tt $hashes:tt;)*) => {
        const TESTED: &[&str] = &[$($case),*];
        $(#[test] fn $name() {
            check($case, Pinned { by_tokens: differences!$tokens, by_hashes: differences!$hashes });
            properties::check_batch_division($case);
            properties::check_late_joins($case);
        })*
    };
}

// Differences as (too high, too low), by tokens and by engine hashes.
cases! {
    basic: "basic" (2, 0) (0, 0);
    basic_v0_11_0: "basic-v0.11.0" (68, 0) (0, 0);
    basic_v0_20_2: "basic-v0.20.2" (0, 0) (0, 0);
    basic_pyhashseed0: "basic-pyhashseed0" (2, 0) (0, 0);
    block64: "block64" (1, 0) (0, 0);
    bytes_cbor: "bytes-cbor" (2, 0) (0, 0);
    xxhash_cbor: "xxhash-cbor" (4, 0) (0, 0);
    dp: "dp" (0, 0) (0, 0);
    dp_v0_20_2: "dp-v0.20.2" (0, 0) (0, 0);
    dup: "dup" (0, 0) (0, 0);
    dup_v0_11_0: "dup-v0.11.0" (0, 0) (0, 0);
    dup_v0_20_2: "dup-v0.20.2" (0, 0) (0, 0);
    restart: "restart" (0, 0) (0, 0);
    restart_v0_20_2: "restart-v0.20.2" (0, 0) (0, 0);
    conv_a: "conv-a" (0, 0) (0, 0);
    synth_a: "synth-a" (0, 0) (0, 0);
    mixed_a: "mixed-a" (0, 0) (0, 0);
    hot_a: "hot-a" (0, 0) (0, 0);
    full_report: "full-report" (49, 0) (49, 0);
    hybrid_swa: "hybrid-swa" (0, 0) (0, 0);
    hybrid_swa_v0_20_2: "hybrid-swa-v0.20.2" (0, 0) (0, 0);
    hybrid_dense: "hybrid-dense" (0, 0) (0, 0);
    hybrid_blocksize: "hybrid-blocksize" (0, 0) (0, 0);
    hybrid_mamba: "hybrid-mamba" (0, 0) (0, 0);
    hybrid_report: "hybrid-report" (90, 0) (90, 0);
    lookahead1: "lookahead1" (0, 0) (0, 0);
    lookahead3: "lookahead3" (0, 0) (0, 0);
    offload_cpu: "offload-cpu" (0, 0) (0, 0);
    offload_cpu_chunk4: "offload-cpu-chunk4" (0, 0) (0, 0);
    offload_cpu_legacy: "offload-cpu-legacy" (0, 0) (0, 0);
    basic_v0_35_0: "basic-v0.35.0" (2, 0) (0, 0);
    hybrid_dflash_small_v0_35_0: "hybrid-dflash-small-v0.35.0" (0, 6) (0, 6);
    hybrid_dflash_v0_35_0: "hybrid-dflash-v0.35.0" (0, 35) (0, 35);
    hybrid_mamba_lookahead1_v0_35_0: "hybrid-mamba-lookahead1-v0.35.0" (0, 0) (0, 0);
    hybrid_mamba_v0_35_0: "hybrid-mamba-v0.35.0" (0, 0) (0, 0);
    hybrid_replay_v0_35_0: "hybrid-replay-v0.35.0" (0, 0) (0, 0);
    hybrid_swa_lookahead1_v0_35_0: "hybrid-swa-lookahead1-v0.35.0" (0, 0) (0, 0);
    hybrid_swa_v0_35_0: "hybrid-swa-v0.35.0" (0, 0) (0, 0);
    offload_cpu_legacy_chunk4_v0_35_0: "offload-cpu-legacy-chunk4-v0.35.0" (0, 0) (0, 0);
    offload_cpu_v0_35_0: "offload-cpu-v0.35.0" (0, 0) (0, 0);
    offload_legacy_chunk4_small_v0_35_0: "offload-legacy-chunk4-small-v0.35.0" (0, 0) (0, 0);
    offload_lookahead1_v0_35_0: "offload-lookahead1-v0.35.0" (0, 0) (0, 0);
    offload_mamba_chunk2_small_v0_35_0: "offload-mamba-chunk2-small-v0.35.0" (0, 0) (0, 0);
    offload_mamba_chunk2_v0_35_0: "offload-mamba-chunk2-v0.35.0" (0, 0) (0, 0);
    offload_mamba_v0_35_0: "offload-mamba-v0.35.0" (0, 0) (0, 0);
    offload_swa_chunk2_small_v0_35_0: "offload-swa-chunk2-small-v0.35.0" (0, 0) (0, 0);
    offload_swa_chunk2_v0_35_0: "offload-swa-chunk2-v0.35.0" (0, 0) (0, 0);
    offload_swa_v0_35_0: "offload-swa-v0.35.0" (0, 0) (0, 0);
    scored_v0_35_0: "scored-v0.35.0" (0, 0) (0, 0);
    sglang_v0_5_14: "sglang-v0.5.14" (65, 0) (0, 0);
    sglang_v0_5_23: "sglang-v0.5.23" (39, 0) (0, 0);
    dynamo_sglang_v0_5_23: "dynamo-sglang-v0.5.23" (2, 0) (0, 0);
}

#[test]
fn every_recorded_case_has_a_test_and_a_row() {
    let files = std::fs::read_dir(cases_dir())
        .unwrap()
        .map(|file| file.unwrap().file_name());
    let mut recorded: Vec<String> = files
        .filter_map(|file| Some(file.to_str()?.strip_suffix(".kvrec.gz")?.to_owned()))
        .collect();
    recorded.sort();
    let mut tested = TESTED.to_vec();
    tested.sort_unstable();
    assert_eq!(tested, recorded);
    page::check_row_cases(&tested);
}

/// If the operator declares that no request uses the inputs that the events hide, answers are not
/// marked for them. The matches stay the same.
#[test]
fn unused_hidden_identity_removes_its_mark() {
    let case = "dynamo-sglang-v0.5.23";
    let setting = Setting {
        hidden_identity: HiddenIdentity::Unused,
        ..Setting::default()
    };
    let marked = &replay(case, Setting::default())[0].1;
    let silenced = &replay(case, setting)[0].1;
    assert!(marked.tokens.marked > 0, "{}", marked.tokens.text());
    assert_eq!(silenced.tokens.marked, 0, "{}", silenced.tokens.text());
    assert_eq!(
        (silenced.tokens.high, silenced.tokens.low),
        (marked.tokens.high, marked.tokens.low)
    );
}

/// Events report a drafter's layers as a sliding window. If the registration names them, every
/// answer equals the engine's own. Only queries by hashes, which do not contain the request's
/// length, may be one block short.
#[test]
fn registered_drafter_window_gives_exact_answers() {
    for case in ["hybrid-dflash-small-v0.35.0", "hybrid-dflash-v0.35.0"] {
        let rows = replay(
            case,
            Setting {
                register_groups: true,
                ..Setting::default()
            },
        );
        let tokens = &rows[0].1.tokens;
        let hashes = rows[0].1.hashes.as_ref().unwrap();
        assert_eq!(
            (tokens.differing(), tokens.marked),
            (0, 0),
            "{case}: {}",
            tokens.text()
        );
        assert_eq!(
            (hashes.high, hashes.wrong),
            (0, 0),
            "{case}: {}",
            hashes.text()
        );
    }
}

/// Events on an offload tier contain whole chunks, so the chunk size need not be registered: the
/// answers are the same. Answers that an overestimated size may have shortened are marked.
#[test]
fn learned_offload_chunk_gives_the_same_answers() {
    let setting = Setting {
        learn_chunk: true,
        ..Setting::default()
    };
    let registered = replay("offload-cpu-chunk4", Setting::default());
    let learned = replay("offload-cpu-chunk4", setting);
    let numbers = |rows: &[(View, Row)]| -> Vec<(usize, usize, usize)> {
        rows.iter()
            .map(|(_, row)| (row.tokens.high, row.tokens.low, row.tokens.wrong))
            .collect()
    };
    assert_eq!(numbers(&learned), numbers(&registered));
    assert_eq!(registered.len(), 3);
    let marked = |rows: &[(View, Row)]| {
        rows.iter()
            .any(|(_, row)| row.tokens.marks.contains("guessed_chunk"))
    };
    assert!(marked(&learned) && !marked(&registered));
}
