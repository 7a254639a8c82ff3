//! One data-parallel rank: runs an [`EngineModel`] in real time, and publishes its events.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::EngineOptions;
use super::events::{Event, Events};
use kvindex_emulator::model::{EngineEvent, EngineModel, Job, ModelSpec, Stages};

const DEVICE: &str = "GPU";

/// Handle of a rank's task, which ends when this is dropped.
pub(super) struct Rank {
    block_size: usize,
    prompts: mpsc::Sender<OpenPrompt>,
    waiting: Arc<AtomicU64>,
}

struct OpenPrompt {
    job: Job,
    tokens: Vec<u32>,
    cached_tokens: oneshot::Sender<u64>,
}

struct RankTask {
    block_size: usize,
    model: EngineModel,
    events: Arc<Events>,
    open: HashMap<usize, OpenPrompt>,
    waiting: Arc<AtomicU64>,
}

impl Rank {
    pub(super) fn start(options: &EngineOptions, events: Arc<Events>) -> Self {
        let block_size = options.block_size.max(1);
        let (prompts, received) = mpsc::channel(1);
        // Simulate only the prefill. The HTTP response generates the output tokens on its own
        // timer, so that generation ends when the client disconnects.
        let spec = ModelSpec::new(options.blocks, block_size as u64, Stages::Prefill);
        let model = EngineModel::new(spec.with_slowness(options.slowness));
        let waiting = Arc::<AtomicU64>::default();
        tokio::spawn(
            RankTask {
                block_size,
                model,
                events,
                open: HashMap::new(),
                waiting: Arc::clone(&waiting),
            }
            .run(received),
        );
        Self {
            block_size,
            prompts,
            waiting,
        }
    }

    /// Returns the number of prompts that have not started.
    pub(super) fn waiting(&self) -> u64 {
        self.waiting.load(Ordering::Relaxed)
    }

    /// Runs the prefill of `job` for `tokens`. Returns the number of cached tokens.
    pub(super) async fn compute(&self, job: Job, tokens: Vec<u32>) -> Option<u64> {
        let blocks = tokens.chunks_exact(self.block_size).scan(0, |hash, block| {
            *hash = xxh3_64_with_seed(
                &block
                    .iter()
                    .flat_map(|id| id.to_le_bytes())
                    .collect::<Vec<_>>(),
                *hash,
            );
            Some(*hash)
        });
        let job = Job {
            tokens: tokens.len() as u64,
            blocks: blocks.collect(),
            ..job
        };
        let (cached_tokens, computed) = oneshot::channel();
        self.prompts
            .send(OpenPrompt {
                job,
                tokens,
                cached_tokens,
            })
            .await
            .ok()?;
        computed.await.ok()
    }
}

impl RankTask {
    async fn run(mut self, mut prompts: mpsc::Receiver<OpenPrompt>) {
        let started = Instant::now();
        loop {
            self.waiting
                .store(self.model.metrics().waiting, Ordering::Relaxed);
            let step_end =
                Duration::try_from_secs_f64(self.model.next_time()).unwrap_or(Duration::MAX);
            tokio::select! {
                biased;
                () = sleep(step_end.saturating_sub(started.elapsed())) => self.end_step(),
                prompt = prompts.recv() => {
                    let Some(prompt) = prompt else { return };
                    self.model.submit(started.elapsed().as_secs_f64(), prompt.job.clone());
                    self.open.insert(prompt.job.number, prompt);
                }
            }
        }
    }

    fn end_step(&mut self) {
        let mut batch = Vec::new();
        for event in self.model.end_steps() {
            match event {
                EngineEvent::Stored { blocks, parent } => batch.push(self.stored(blocks, parent)),
                EngineEvent::Removed(block_hashes) => {
                    batch.push(Event::BlockRemoved {
                        block_hashes,
                        medium: DEVICE,
                    });
                }
                EngineEvent::FirstToken { request, saved } => {
                    if let Some(prompt) = self.open.remove(&request) {
                        // Sending fails only if the client disconnected.
                        let _ = prompt.cached_tokens.send(saved);
                    }
                }
                EngineEvent::Finished(_) | EngineEvent::HostTierChanged { .. } => {}
            }
        }
        self.events.publish(batch);
    }

    fn stored(&self, blocks: Vec<u64>, parent: Option<u64>) -> Event {
        let token_ids = self.open.values().find_map(|prompt| {
            let end = 1 + prompt
                .job
                .blocks
                .iter()
                .position(|block| Some(block) == blocks.last())?;
            Some(
                prompt.tokens[(end - blocks.len()) * self.block_size..end * self.block_size]
                    .to_vec(),
            )
        });
        Event::BlockStored {
            block_hashes: blocks,
            parent_block_hash: parent,
            token_ids: token_ids.expect("a prompt's blocks are stored before its first token"),
            block_size: self.block_size,
            lora_id: None,
            medium: DEVICE,
            lora_name: None,
        }
    }
}
