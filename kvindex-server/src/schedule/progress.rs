//! Follows prefills in the index: a prompt is computed as far as its engine has announced its blocks. This also works
//! for responses that are not streamed.

use kvindex_core::{Filter, KvIndex, Prompt, Query, SequenceHash, StreamId, Tier};
use kvindex_scheduler::{EngineId, RequestId};
use std::collections::VecDeque;

use super::messages::{ModelKey, PromptBlocks};

/// Limits on the followed prompts of a model. Their hashes take 64 MiB.
const MAX_PROMPTS: usize = 16_384;
const MAX_BLOCKS: usize = 8 << 20;

/// The prompts that are being computed, least recently checked first.
#[derive(Debug, Default)]
pub(super) struct FollowedPrefills {
    prompts: VecDeque<FollowedPrompt>,
    blocks: usize,
}

#[derive(Debug)]
pub(super) struct FollowedPrompt {
    pub(super) id: RequestId,
    pub(super) engine: EngineId,
    hashes: Vec<SequenceHash>,
    block_size: u32,
    lora: Option<String>,
}

impl FollowedPrefills {
    /// Beyond the limits, a prefill ends with its first token or its expiry.
    pub(super) fn follow(
        &mut self,
        id: RequestId,
        engine: EngineId,
        PromptBlocks {
            hashes,
            block_size,
            lora,
        }: PromptBlocks,
    ) {
        if !hashes.is_empty()
            && self.prompts.len() < MAX_PROMPTS
            && self.blocks + hashes.len() <= MAX_BLOCKS
        {
            self.push(FollowedPrompt {
                id,
                engine,
                hashes: hashes.into_iter().map(SequenceHash).collect(),
                block_size,
                lora,
            });
        }
    }

    pub(super) fn len(&self) -> usize {
        self.prompts.len()
    }

    pub(super) fn push(&mut self, prompt: FollowedPrompt) {
        self.blocks += prompt.hashes.len();
        self.prompts.push_back(prompt);
    }

    pub(super) fn pop(&mut self) -> Option<FollowedPrompt> {
        self.prompts
            .pop_front()
            .inspect(|prompt| self.blocks -= prompt.hashes.len())
    }
}

impl FollowedPrompt {
    /// Returns the tokens of the prompt that a stream has on its device.
    pub(super) fn device_tokens(&self, index: &KvIndex, key: &ModelKey, stream: &StreamId) -> u32 {
        let candidates = [stream.worker.as_str()];
        let query = Query::new(&key.model, Prompt::SequenceHashes(&self.hashes))
            .with_tenant(&key.tenant)
            .with_lora(self.lora.as_deref())
            .with_block_size(Some(self.block_size))
            .with_filter(Filter {
                candidates: &candidates,
                ..Filter::default()
            })
            .with_top_k(Some(0));
        let Ok(found) = index.find(&query) else {
            return 0;
        };
        found
            .lengths
            .up_to(&Tier::Device)
            .find(|(id, _)| *id == stream)
            .map_or(0, |(_, tokens)| tokens as u32)
    }
}
