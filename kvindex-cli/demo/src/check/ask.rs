//! Turns a recorded query into requests to the node, and extracts its answers for comparison with
//! the engines' own.

use std::collections::BTreeMap;

use kvindex_client::v1;
use kvindex_emulator::recording::{Answer, EngineHeader, EngineKind, Header, Query, Version};

use super::MODEL;
use super::doubts::ReportedDoubt;

/// First versions whose events contain the name of the LoRA adapter.
const VLLM_LORA_NAME_SINCE: Version = Version {
    major: 0,
    minor: 14,
    patch: 0,
};
const SGLANG_LORA_NAME_SINCE: Version = Version {
    major: 0,
    minor: 5,
    patch: 22,
};

/// How a query identifies the prompt, and which tier it is about.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, strum::VariantArray)]
pub enum QueryMode {
    /// Queries the device tier by token IDs.
    Tokens,
    /// Queries the device tier by the engines' own block hashes.
    Hashes,
    /// Queries the host tier, on engines that have one, by the engines' own block hashes.
    Host,
}

impl QueryMode {
    /// Returns the name for text output.
    pub fn name(self) -> &'static str {
        match self {
            Self::Tokens => "by tokens",
            Self::Hashes => "by engine block hashes",
            Self::Host => "on the host tier by engine block hashes",
        }
    }

    /// Returns the name for JSON output.
    pub fn key(self) -> &'static str {
        match self {
            Self::Tokens => "by_tokens",
            Self::Hashes => "by_hashes",
            Self::Host => "host_by_hashes",
        }
    }

    /// Returns the tier to query; `None` for engines with a single tier, as a router would send.
    fn tier(self, query: &Query) -> Option<String> {
        let has_host_tier = query
            .engines
            .iter()
            .any(|answer| answer.present_cpu.is_some());
        match self {
            Self::Host => Some("host".into()),
            Self::Tokens | Self::Hashes => has_host_tier.then(|| "device".into()),
        }
    }

    /// Returns the number of tokens that the engine itself has cached. From the host tier it can
    /// load only a prefix of the prompt.
    pub fn engine_tokens(self, answer: &Answer, engine: &EngineHeader) -> u64 {
        match self {
            Self::Tokens | Self::Hashes => answer.expected_tokens(),
            Self::Host => answer.host_prefix().unwrap_or(0) * u64::from(engine.hash_block_size()),
        }
    }
}

/// A request whose response is compared with one or more engines.
#[derive(Debug)]
pub struct DemoQuery {
    /// How the request identifies the prompt.
    pub mode: QueryMode,
    /// Index of the query in its checkpoint, a position in the recording at which the engines' own
    /// answers were saved.
    pub query: usize,
    /// Indexes of the engines to compare with.
    pub engines: Vec<usize>,
    /// The request, or `None` for a prompt without a full block, which no engine can have cached.
    pub request: Option<v1::MatchRequest>,
}

/// Returns the requests that cover a query for all engines: by tokens, and by hashes if there are
/// any, for each tier.
pub fn build_queries(header: &Header, query_index: usize, query: &Query) -> Vec<DemoQuery> {
    // Adapter names and hash block sizes can differ between engines. Engines with equal values
    // share a request.
    let mut by_lora: BTreeMap<Option<&str>, Vec<usize>> = BTreeMap::new();
    let mut by_block_size: BTreeMap<u32, Vec<usize>> = BTreeMap::new();
    for (index, engine) in header.engines.iter().enumerate() {
        by_lora
            .entry(lora_name(header, engine, query))
            .or_default()
            .push(index);
        by_block_size
            .entry(engine.hash_block_size())
            .or_default()
            .push(index);
    }
    let by_tokens = by_lora.into_iter().map(|(lora, engines)| {
        let prompt = (!query.tokens.is_empty()).then(|| by_tokens(query, lora));
        (QueryMode::Tokens, engines, prompt)
    });
    let with_host = |engines: &[usize]| {
        engines.iter().any(|i| {
            query
                .engines
                .get(*i)
                .is_some_and(|answer| answer.present_cpu.is_some())
        })
    };
    let by_hashes = by_block_size.into_iter().flat_map(|(block_size, engines)| {
        let hashes = query.block_hashes_for(block_size);
        let prompt = hashes
            .filter(|hashes| !hashes.is_empty())
            .map(|hashes| by_hashes(hashes, block_size));
        let modes = [
            (QueryMode::Hashes, hashes.is_some()),
            (QueryMode::Host, hashes.is_some() && with_host(&engines)),
        ];
        let enabled = modes.into_iter().filter(|(_, enabled)| *enabled);
        enabled
            .map(move |(mode, _)| (mode, engines.clone(), prompt.clone()))
            .collect::<Vec<_>>()
    });
    let build = |(mode, engines, prompt): (QueryMode, Vec<usize>, Option<v1::Prompt>)| {
        let candidates = if engines.len() == header.engines.len() {
            Vec::new()
        } else {
            engines
                .iter()
                .filter_map(|&i| Some(header.engines.get(i)?.name.clone()))
                .collect()
        };
        let request = prompt.map(|prompt| v1::MatchRequest {
            candidates,
            tier: mode.tier(query),
            // No request follows these queries, so the self-check would miss their prompts.
            skip_hits: true,
            ..v1::MatchRequest::from(prompt).with_all_details()
        });
        DemoQuery {
            mode,
            query: query_index,
            engines,
            request,
        }
    };
    by_tokens.chain(by_hashes).map(build).collect()
}

fn by_tokens(query: &Query, lora: Option<&str>) -> v1::Prompt {
    let item = |item: &kvindex_emulator::recording::MmItem| v1::PromptItem {
        identifier: item.identifier.clone(),
        offset: item.offset.into(),
        length: item.length.into(),
    };
    v1::Prompt {
        model: MODEL.into(),
        lora_name: lora.map(String::from),
        cache_salt: query.salt.clone(),
        token_ids_le: query
            .tokens
            .iter()
            .flat_map(|token| token.to_le_bytes())
            .collect::<Vec<u8>>()
            .into(),
        items: query.mm.iter().map(item).collect(),
        ..v1::Prompt::default()
    }
}

fn by_hashes(hashes: &[u64], block_size: u32) -> v1::Prompt {
    v1::Prompt {
        model: MODEL.into(),
        engine_block_hashes: hashes.to_vec(),
        block_size,
        ..v1::Prompt::default()
    }
}

/// Returns the adapter's name as in this engine's events, which routers use as well.
fn lora_name<'a>(header: &Header, engine: &'a EngineHeader, query: &'a Query) -> Option<&'a str> {
    match header.engine {
        EngineKind::Vllm if header.version >= VLLM_LORA_NAME_SINCE => {
            query.lora.as_ref().map(|l| l.name.as_str())
        }
        EngineKind::Sglang if header.version >= SGLANG_LORA_NAME_SINCE => {
            let key = query.extra_key.as_ref()?;
            engine.lora_names.get(key).map(String::as_str)
        }
        EngineKind::Vllm | EngineKind::Sglang => None,
    }
}

/// The node's answer about one worker.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NodeAnswer {
    /// Number of cached tokens.
    pub tokens: u64,
    /// The doubts that flag the answer as uncertain.
    pub doubts: Vec<ReportedDoubt>,
}

/// Returns the answer about a worker. A worker that is not listed has nothing cached.
pub fn node_answer(answer: Option<&v1::MatchResponse>, worker: &str) -> NodeAnswer {
    let workers = answer.map_or(&[][..], |answer| &answer.workers);
    let found = workers
        .iter()
        .filter(|w| w.worker_id == worker)
        .max_by_key(|w| w.matched_tokens);
    found
        .map(|w| NodeAnswer {
            tokens: w.matched_tokens,
            doubts: w.doubts.iter().copied().map(ReportedDoubt).collect(),
        })
        .unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::source::Case;
    use crate::engine::EngineOptions;
    use crate::testbed::Testbed;

    #[tokio::test(flavor = "multi_thread")]
    async fn queries_return_all_of_40_workers() {
        let testbed = Testbed::start(&[], EngineOptions::default()).await.unwrap();
        for number in 0..40 {
            let worker = v1::RegisterRequest {
                worker_id: format!("w{number}"),
                model: MODEL.into(),
                ..v1::RegisterRequest::default()
            };
            testbed.client.register(worker).await.unwrap();
        }
        let mut case = Case::open(None).unwrap();
        let checkpoint = case.checkpoints.next().unwrap().unwrap();
        let queries = build_queries(case.header(), 0, &checkpoint.queries[0]);
        let request = queries[0].request.clone().unwrap();
        let answer = testbed.client.match_prompt(request).await;
        assert_eq!(answer.known().unwrap().workers.len(), 40);
    }
}
