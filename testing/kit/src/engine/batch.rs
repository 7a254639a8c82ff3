//! KV events and their batches, encoded as vLLM's arrays in MessagePack.

use serde_json::{Value, json};

/// A change of an engine's cache.
#[derive(Debug, Clone)]
pub struct Event {
    kind: Kind,
    hashes: Vec<u64>,
    parent: Option<u64>,
    tokens: Vec<u32>,
    medium: String,
    adapter: Option<String>,
}

#[derive(Debug, Clone, Copy)]
enum Kind {
    Stored,
    Removed,
    Cleared,
}

impl Event {
    /// Creates an event that stores a prompt's first blocks on the GPU. `tokens` is divided evenly
    /// among the blocks, whose engine block hashes are `hashes`.
    pub fn stored(hashes: &[u64], tokens: &[u32]) -> Self {
        Self {
            tokens: tokens.to_vec(),
            ..Self::new(Kind::Stored, hashes)
        }
    }

    /// Creates an event that removes blocks from the GPU.
    pub fn removed(hashes: &[u64]) -> Self {
        Self::new(Kind::Removed, hashes)
    }

    /// Creates an event that removes all blocks.
    pub fn cleared() -> Self {
        Self::new(Kind::Cleared, &[])
    }

    fn new(kind: Kind, hashes: &[u64]) -> Self {
        Self {
            kind,
            hashes: hashes.to_vec(),
            parent: None,
            tokens: Vec::new(),
            medium: "GPU".into(),
            adapter: None,
        }
    }

    /// Stores the blocks behind the block `parent`.
    #[must_use]
    pub fn after(mut self, parent: u64) -> Self {
        self.parent = Some(parent);
        self
    }

    /// Stores or removes the blocks on another medium, such as `CPU`.
    #[must_use]
    pub fn on(mut self, medium: &str) -> Self {
        self.medium = medium.into();
        self
    }

    /// Stores the blocks for a LoRA adapter.
    #[must_use]
    pub fn with_adapter(mut self, name: &str) -> Self {
        self.adapter = Some(name.into());
        self
    }

    fn fields(&self) -> Value {
        match self.kind {
            Kind::Stored => {
                let block_size = self.tokens.len() / self.hashes.len();
                let adapter_id = Value::Null;
                // Sent although empty, because events without this field might hide a salt.
                let extra_keys = Value::Null;
                json!([
                    "BlockStored",
                    self.hashes,
                    self.parent,
                    self.tokens,
                    block_size,
                    adapter_id,
                    self.medium,
                    self.adapter,
                    extra_keys
                ])
            }
            Kind::Removed => json!(["BlockRemoved", self.hashes, self.medium]),
            Kind::Cleared => json!(["AllBlocksCleared"]),
        }
    }
}

/// The events of one engine step.
#[derive(Debug, Clone)]
pub struct Batch {
    /// The time of the step, in seconds since 1970.
    pub timestamp: f64,
    /// The events, in order.
    pub events: Vec<Event>,
    /// The data-parallel rank that publishes the batch.
    pub rank: u32,
}

impl Batch {
    /// Creates a batch of rank 0, with a fixed time long ago.
    pub fn from_events(events: &[Event]) -> Self {
        Self {
            timestamp: 1.0,
            events: events.to_vec(),
            rank: 0,
        }
    }

    /// Returns the payload of the batch's message.
    pub fn encode(&self) -> Vec<u8> {
        let events: Vec<Value> = self.events.iter().map(Event::fields).collect();
        rmp_serde::to_vec(&(self.timestamp, events, self.rank)).expect("JSON fits MessagePack")
    }
}
