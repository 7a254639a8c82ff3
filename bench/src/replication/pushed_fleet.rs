//! Engines that push their events to a node. All hold one system prompt, and each has conversations of its own.

use kvindex_emulator::recording::splitmix64;
use kvindex_faults::cluster::Channel;
use kvindex_proto::v1;
use kvindex_proto::v1::ingest_service_client::IngestServiceClient;

const MODEL: &str = "fleet";
const BLOCK_TOKENS: u64 = 16;
const SYSTEM_BLOCKS: u64 = 32;
/// The engines' names of the device and of host memory.
pub(super) const MEDIA: [&str; 2] = ["GPU", "CPU"];

/// One engine of the fleet.
pub(super) struct PushedEngine {
    number: u64,
    client: IngestServiceClient<Channel>,
    next_seq: u64,
}

impl PushedEngine {
    /// Registers an engine that holds the system prompt on these media.
    pub(super) async fn register(
        node: Channel,
        number: u64,
        media: &[&str],
    ) -> anyhow::Result<Self> {
        let mut engine = Self {
            number,
            client: IngestServiceClient::new(node),
            next_seq: 0,
        };
        let worker = v1::RegisterRequest {
            worker_id: engine.id(),
            model: MODEL.into(),
            address: Some(format!("10.0.{}.{}:8000", number / 256, number % 256)),
            ..v1::RegisterRequest::default()
        };
        engine.client.register(worker).await?;
        let system = engine.stored(None, SYSTEM_BLOCKS);
        engine.publish(&system, media).await?;
        Ok(engine)
    }

    fn id(&self) -> String {
        format!("engine-{}", self.number)
    }

    /// Returns a seed for each block of a conversation; `None` is the system prompt.
    fn seeds(&self, conversation: Option<u64>, blocks: u64) -> impl Iterator<Item = u64> + use<> {
        let first = conversation.map_or(0, |conversation| {
            splitmix64(self.number << 32 | conversation)
        });
        (0..blocks).map(move |at| splitmix64(first.wrapping_add(at)))
    }

    /// Every engine has its own hashes.
    fn hashes(&self, conversation: Option<u64>, blocks: u64) -> Vec<u64> {
        self.seeds(conversation, blocks)
            .map(|seed| splitmix64(seed ^ self.number))
            .collect()
    }

    fn packed_tokens(&self, conversation: Option<u64>, blocks: u64) -> Vec<u8> {
        let block = |seed: u64| [seed.to_le_bytes(); BLOCK_TOKENS as usize / 2];
        Vec::from_iter(self.seeds(conversation, blocks).map(block))
            .into_flattened()
            .into_flattened()
    }

    /// Returns the event that stores a conversation below the system prompt.
    pub(super) fn stored(&self, conversation: Option<u64>, blocks: u64) -> v1::PublishEvent {
        v1::PublishEvent {
            r#type: v1::EventType::Stored.into(),
            block_hashes: self.hashes(conversation, blocks),
            parent_block_hash: conversation.and_then(|_| self.hashes(None, SYSTEM_BLOCKS).pop()),
            token_ids_le: self.packed_tokens(conversation, blocks).into(),
            block_size: BLOCK_TOKENS as u32,
            ..v1::PublishEvent::default()
        }
    }

    /// Returns the event that removes a conversation, last block first.
    pub(super) fn removed(&self, conversation: u64, blocks: u64) -> v1::PublishEvent {
        let block_hashes = self
            .hashes(Some(conversation), blocks)
            .into_iter()
            .rev()
            .collect();
        v1::PublishEvent {
            r#type: v1::EventType::Removed.into(),
            block_hashes,
            ..v1::PublishEvent::default()
        }
    }

    /// Publishes an event for each medium, and waits until the node has applied them.
    pub(super) async fn publish(
        &mut self,
        event: &v1::PublishEvent,
        media: &[&str],
    ) -> anyhow::Result<()> {
        let events = media.iter().map(|medium| v1::PublishEvent {
            medium: (*medium).into(),
            ..event.clone()
        });
        let request = v1::PublishRequest {
            worker_id: self.id(),
            generation: 1,
            seq: self.next_seq,
            events: events.collect(),
            ..v1::PublishRequest::default()
        };
        self.client.publish(request).await?;
        self.next_seq += 1;
        Ok(())
    }

    /// Returns a query for the system prompt and a conversation.
    pub(super) fn query(&self, conversation: u64, blocks: u64) -> v1::MatchRequest {
        let tokens = [
            self.packed_tokens(None, SYSTEM_BLOCKS),
            self.packed_tokens(Some(conversation), blocks),
        ];
        let prompt = v1::Prompt {
            model: MODEL.into(),
            token_ids_le: tokens.concat().into(),
            ..Default::default()
        };
        v1::MatchRequest {
            prompt: Some(prompt),
            ..v1::MatchRequest::default()
        }
    }

    /// Returns true if this engine is the best of an answer, and holds the whole prompt.
    pub(super) fn holds_all_of(&self, answer: &v1::MatchResponse) -> bool {
        answer
            .workers
            .first()
            .is_some_and(|best| best.worker_id == self.id() && best.uncached_tokens == 0)
    }
}
