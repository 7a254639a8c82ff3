//! A tenant that stores blocks continuously and never removes any. Its blocks must be evicted first
//! when the index exceeds its cap.

use std::time::Duration;

use anyhow::{Context, bail};
use kvindex_client::v1;
use kvindex_client::v1::ingest_service_client::IngestServiceClient;
use kvindex_emulator::recording::splitmix64;
use kvindex_faults::cluster::Channel;
use kvindex_faults::secrets::TENANT;

use super::RunFlag;

/// Number of workers. Each pushes its events to a different node.
const WORKERS: usize = 4;
/// Blocks per batch, and tokens per block.
const BLOCKS: u64 = 2048;
const BLOCK_TOKENS: u64 = 4;
/// Pause between two batches.
const PAUSE: Duration = Duration::from_millis(5);
/// Attempts per batch; the leader may change meanwhile.
const TRIES: usize = 20;

pub(crate) struct IndexFiller {
    nodes: Vec<Channel>,
    stored: u64,
}

fn name(worker: usize) -> String {
    // A token that is limited to a tenant requires this prefix.
    format!("{TENANT}/{worker}")
}

impl IndexFiller {
    pub(crate) fn new(nodes: Vec<Channel>) -> Self {
        Self { nodes, stored: 0 }
    }

    fn client(&self, turn: usize) -> anyhow::Result<IngestServiceClient<Channel>> {
        Ok(IngestServiceClient::new(
            self.nodes
                .get(turn % self.nodes.len())
                .context("no node")?
                .clone(),
        ))
    }

    /// Stores blocks until the end of the test. Returns their number.
    pub(crate) async fn store(mut self, going: RunFlag) -> anyhow::Result<u64> {
        for worker in 0..WORKERS {
            let request = v1::RegisterRequest {
                worker_id: name(worker),
                model: "glutton".into(),
                tenant: TENANT.into(),
                ..v1::RegisterRequest::default()
            };
            self.client(worker)?
                .register(request)
                .await
                .context("cannot register the storing tenant's worker")?;
        }
        for seq in 0.. {
            for worker in 0..WORKERS {
                if !going.is_set() {
                    return Ok(self.stored);
                }
                self.push(worker, seq).await?;
                tokio::time::sleep(PAUSE).await;
            }
        }
        Ok(self.stored)
    }

    /// Pushes a batch with a unique chain of blocks. Retries are idempotent.
    async fn push(&mut self, worker: usize, seq: u64) -> anyhow::Result<()> {
        let seed = splitmix64((worker as u64) << 48 | seq);
        let event = v1::PublishEvent {
            r#type: v1::EventType::Stored.into(),
            block_hashes: (0..BLOCKS).map(|i| splitmix64(seed ^ i)).collect(),
            token_ids: (0..BLOCKS * BLOCK_TOKENS)
                .map(|i| (splitmix64(seed ^ (i << 20)) % 128_256) as u32)
                .collect(),
            block_size: BLOCK_TOKENS as u32,
            ..v1::PublishEvent::default()
        };
        let worker_id = name(worker);
        let request = v1::PublishRequest {
            worker_id,
            generation: 1,
            seq,
            events: vec![event],
            ..v1::PublishRequest::default()
        };
        let mut last = None;
        for turn in 0..TRIES {
            match self.client(worker + turn)?.publish(request.clone()).await {
                Ok(_) => {
                    self.stored += BLOCKS;
                    return Ok(());
                }
                Err(status) => last = Some(status),
            }
            tokio::time::sleep(Duration::from_millis(250)).await;
        }
        bail!("batch {seq} of {} rejected: {last:?}", name(worker))
    }
}
