//! Generated prefills, for an index with millions of entries.

use std::collections::BTreeSet;
use std::path::Path;

use kvindex_emulator::recording::{Record, Recording, splitmix64};

/// A recording of vLLM, whose header describes the engines.
const RECORDING: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../../crates/emulator/cases/basic"
);
/// Number of engines of the synthetic load.
const ENGINES: u32 = 64;
/// Its block size in tokens; small, to keep the publisher's share of the time low.
const BLOCK_TOKENS: u64 = 4;
/// Blocks per system prompt, and conversations per system prompt.
const SYSTEM: u64 = 64;
const CONVERSATIONS: u64 = 32;
/// Blocks per event, as in one prefill step of an engine.
const STEP: usize = 128;

/// Whether all engines give a block the same hash.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum EngineHashes {
    Equal,
    Different,
}

impl EngineHashes {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Equal => "equal",
            Self::Different => "different",
        }
    }
}

/// Returns prefills with `entries` (block, holder) entries: conversations with shared system
/// prompts, each held by two engines.
pub(crate) fn prefills(entries: usize, hashes: EngineHashes) -> anyhow::Result<Recording> {
    let mut recording = Recording::open(Path::new(RECORDING))?;
    let pattern = recording.header.engines[0].clone();
    let engine = |index: u32| {
        let mut engine = pattern.clone();
        let name = format!("engine-{index}");
        engine.index = index;
        engine.name = name;
        engine.block_size = BLOCK_TOKENS as u32;
        engine
    };
    recording.header.engines = (0..ENGINES).map(engine).collect();
    let mut load = Prefills {
        records: Vec::new(),
        next: vec![0; ENGINES as usize],
        hashes,
    };
    let mut held = BTreeSet::new();
    let mut stored = 0;
    let mut conversation = 0;
    while stored < entries {
        let prompt = conversation / CONVERSATIONS;
        let length = SYSTEM + 32 + splitmix64(conversation) % 480;
        let home = splitmix64(conversation ^ 0xa7) as u32 % ENGINES;
        for engine in [home, (home + 1) % ENGINES] {
            let from = if held.insert((engine, prompt)) {
                0
            } else {
                SYSTEM
            };
            let to = length.min(from + (entries - stored) as u64);
            load.prefill(engine, prompt, conversation, from..to);
            stored += to.saturating_sub(from) as usize;
        }
        conversation += 1;
    }
    recording.records = load.records;
    Ok(recording)
}

struct Prefills {
    records: Vec<Record>,
    /// Number of the next batch of each engine.
    next: Vec<u64>,
    hashes: EngineHashes,
}

impl Prefills {
    fn prefill(
        &mut self,
        engine: u32,
        prompt: u64,
        conversation: u64,
        range: std::ops::Range<u64>,
    ) {
        // A block's hash depends on the whole prompt up to it.
        let seed = |at: u64| {
            if at < SYSTEM {
                prompt << 32 | at
            } else {
                (1 << 63) | conversation << 16 | at
            }
        };
        let salt = match self.hashes {
            EngineHashes::Equal => 0,
            EngineHashes::Different => u64::from(engine) + 1,
        };
        let name = |at: u64| splitmix64(splitmix64(seed(at)) ^ salt);
        let range: Vec<u64> = range.collect();
        for step in range.chunks(STEP) {
            let parent = step
                .first()
                .and_then(|first| first.checked_sub(1))
                .map(name);
            let names: Vec<u64> = step.iter().copied().map(name).collect();
            let tokens = step.iter().flat_map(|at| {
                let block = splitmix64(seed(*at) ^ 0x70);
                (0..BLOCK_TOKENS).map(move |i| (splitmix64(block ^ i) % 128_256) as u32)
            });
            let payload = stored(&names, parent, &tokens.collect::<Vec<_>>());
            let Some(next) = self.next.get_mut(engine as usize) else {
                continue;
            };
            let t_us = self.records.len() as u64;
            self.records.push(Record {
                engine,
                seq: *next,
                t_us,
                topic: b"kv-events".to_vec(),
                payload,
            });
            *next += 1;
        }
    }
}

/// Returns a batch with one stored event in vLLM's format.
fn stored(names: &[u64], parent: Option<u64>, tokens: &[u32]) -> Vec<u8> {
    use rmp::encode::{write_array_len, write_f64, write_nil, write_str, write_uint};
    let mut out = Vec::new();
    let mut write = || -> Result<(), rmp::encode::ValueWriteError> {
        write_array_len(&mut out, 2)?;
        write_f64(&mut out, 0.0)?;
        write_array_len(&mut out, 1)?;
        write_array_len(&mut out, 9)?;
        write_str(&mut out, "BlockStored")?;
        write_array_len(&mut out, names.len() as u32)?;
        for name in names {
            write_uint(&mut out, *name)?;
        }
        match parent {
            Some(parent) => write_uint(&mut out, parent).map(drop)?,
            None => {
                write_nil(&mut out).map_err(rmp::encode::ValueWriteError::InvalidMarkerWrite)?;
            }
        }
        write_array_len(&mut out, tokens.len() as u32)?;
        for token in tokens {
            write_uint(&mut out, u64::from(*token))?;
        }
        write_uint(&mut out, BLOCK_TOKENS)?;
        // Adapter id, medium, adapter name and extra keys.
        for _ in 0..4 {
            write_nil(&mut out).map_err(rmp::encode::ValueWriteError::InvalidMarkerWrite)?;
        }
        Ok(())
    };
    // Writing to memory cannot fail.
    let _ = write();
    out
}
