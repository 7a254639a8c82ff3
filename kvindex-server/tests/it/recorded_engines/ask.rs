//! Runs a recorded query on the index in each supported form, and returns the engine's own result
//! for comparison.

use kvindex_core::query::{Doubts, PromptItem, Tokens};
use kvindex_core::{EngineBlockHash, Filter, KvIndex, Matches, Prompt, Query, StreamId};
use kvindex_emulator::recording::{Answer, EngineKind, Header, Version};

use super::replay::MODEL;

/// SGLang's events contain the adapter's name since this release. Before, a query with an adapter
/// would match nothing.
const SGLANG_NAMES_LORA: Version = Version {
    major: 0,
    minor: 5,
    patch: 22,
};

/// How a prompt is queried.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Way {
    /// By token IDs, with all other inputs of the prompt's identity.
    Tokens,
    /// By the engine's own block hashes.
    Hashes,
}

/// The tiers whose blocks count.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum View {
    /// Device memory, as in the engine's `get_computed_blocks` (SGLang: `match_prefix`).
    Device,
    /// The host tier only.
    Host,
    /// Both tiers: all blocks that the engine need not compute.
    Both,
}

impl View {
    /// Returns the views of a case. Only engines with a CPU tier have more than one.
    pub(super) fn for_answer(answer: &Answer) -> &'static [Self] {
        match (&answer.present_cpu, answer.present.len()) {
            (None, _) => &[Self::Device],
            (Some(_), 1) => &[Self::Device, Self::Host, Self::Both],
            // The recording does not contain which states and windows are on the host.
            (Some(_), _) => &[Self::Device, Self::Host],
        }
    }

    /// Returns the query's tier filter. Engines with one tier are queried without one, as by a
    /// router.
    fn tier(self, answer: &Answer) -> Option<&'static str> {
        match self {
            Self::Device => answer.present_cpu.is_some().then_some("device"),
            Self::Host => Some("host"),
            Self::Both => None,
        }
    }

    /// Returns the number of tokens that the engine itself could reuse. For the CPU tier, the
    /// recording only has the blocks that are present (in chunked cases: usable), so the result is
    /// the run of these from the prompt's start. vLLM does not load less than one chunk behind the
    /// device's hit.
    pub(super) fn expected(self, answer: &Answer, header: &Header, engine: usize) -> usize {
        let unit = header.engines[engine].hash_block_size() as usize;
        let on_host = answer
            .present_cpu
            .as_deref()
            .unwrap_or("")
            .bytes()
            .map(|bit| bit == b'1');
        match self {
            Self::Device => answer.expected_tokens() as usize,
            Self::Host => answer.host_prefix().unwrap() as usize * unit,
            Self::Both => {
                let on_device = answer.present[0].bytes().map(|bit| bit == b'1');
                let device_hit = on_device.clone().take_while(|held| *held).count();
                let run = on_device
                    .zip(on_host)
                    .take_while(|(device, host)| *device || *host)
                    .count();
                let is_loaded = run >= device_hit + header.offload_chunk().unwrap_or(1) as usize;
                unit * if is_loaded { run } else { device_hit }
            }
        }
    }
}

/// The index's result for one engine.
#[derive(Debug, Clone, Copy)]
pub(super) struct IndexResult {
    pub(super) tokens: usize,
    pub(super) doubts: Doubts,
}

/// One recorded query for one engine.
pub(super) struct RecordedQuery<'a> {
    pub(super) header: &'a Header,
    pub(super) engine: usize,
    pub(super) query: &'a kvindex_emulator::recording::Query,
}

impl RecordedQuery<'_> {
    /// Returns the result of `index` for this engine, or `None` if the recording has no hashes to
    /// query by.
    pub(super) fn ask(
        &self,
        way: Way,
        view: View,
        index: &KvIndex,
        stream: &StreamId,
    ) -> Option<IndexResult> {
        let found = self.matches(way, view, index, stream)?;
        let ours = found.workers.iter().find(|w| w.dp_rank == stream.dp_rank);
        let ours = ours.map(|w| IndexResult {
            tokens: w.matched_tokens,
            doubts: w.doubts,
        });
        Some(ours.unwrap_or(IndexResult {
            tokens: 0,
            doubts: Doubts::default(),
        }))
    }

    /// Returns the complete answer for this engine's worker.
    pub(super) fn matches(
        &self,
        way: Way,
        view: View,
        index: &KvIndex,
        stream: &StreamId,
    ) -> Option<Matches> {
        self.with_query(way, view, stream, |query| index.find(query).unwrap())
    }

    /// Calls `use_query` with the query for this engine's worker. Returns `None` if the recording
    /// has no hashes to query by.
    pub(super) fn with_query<T>(
        &self,
        way: Way,
        view: View,
        stream: &StreamId,
        use_query: impl FnOnce(&Query<'_>) -> T,
    ) -> Option<T> {
        let item =
            |m: &kvindex_emulator::recording::MmItem| (m.identifier.clone(), m.offset, m.length);
        let items: Vec<_> = self.query.mm.iter().map(item).collect();
        let items: Vec<PromptItem<'_>> = items
            .iter()
            .map(|(identifier, offset, length)| {
                PromptItem::new(identifier, u64::from(*offset), u64::from(*length))
            })
            .collect();
        let size = self.header.engines[self.engine].hash_block_size();
        let hashes = self.query.block_hashes_for(size).unwrap_or(&[]);
        let hashes: Vec<EngineBlockHash> =
            hashes.iter().map(|hash| EngineBlockHash(*hash)).collect();
        let (prompt, block_size) = match way {
            Way::Tokens => {
                let tokens = Tokens::Ids(&self.query.tokens);
                let salt = self.query.salt.as_deref();
                (Prompt::tokens(tokens, salt, &items), None)
            }
            Way::Hashes => {
                self.query.block_hashes_for(size)?;
                (Prompt::EngineHashes(&hashes), Some(size))
            }
        };
        let worker = [stream.worker.as_str()];
        let tier = view.tier(&self.query.engines[self.engine]);
        let filter = Filter::default().with_candidates(&worker).with_tier(tier);
        let lora = self.lora().filter(|_| way == Way::Tokens);
        let query = Query::new(MODEL, prompt)
            .with_lora(lora)
            .with_block_size(block_size)
            .with_filter(filter);
        Some(use_query(&query))
    }

    /// Returns the adapter's name, if this engine's events contain it.
    fn lora(&self) -> Option<&str> {
        match self.header.engine {
            EngineKind::Vllm => self.query.lora.as_ref().map(|lora| lora.name.as_str()),
            EngineKind::Sglang => {
                let key = self
                    .query
                    .extra_key
                    .as_ref()
                    .filter(|_| self.header.version >= SGLANG_NAMES_LORA)?;
                self.header.engines[self.engine]
                    .lora_names
                    .get(key)
                    .map(String::as_str)
            }
        }
    }
}
