//! KV events over ZeroMQ, as vLLM publishes them: `[topic, seq u64 big-endian, payload]` on a PUB
//! socket, and a ROUTER that answers `[empty, start seq]` with every kept batch from there on and
//! an end marker.

use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread::JoinHandle;
use std::time::{Duration, SystemTime};

/// Number of batches kept for replay: vLLM's default.
const REPLAY_BUFFER_LEN: usize = 10_000;

/// Capacity of the channel to the publisher thread.
const QUEUE_LEN: usize = 1024;

/// Maximum delay of a replay request when no events are published, in milliseconds.
const TICK_MS: i64 = 5;

const END_SEQ: [u8; 8] = [0xff; 8];

/// A KV event in vLLM's format (0.24 and later: a map with a type field).
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(tag = "type")]
pub(super) enum Event {
    BlockStored {
        block_hashes: Vec<u64>,
        parent_block_hash: Option<u64>,
        token_ids: Vec<u32>,
        block_size: usize,
        lora_id: Option<u32>,
        medium: &'static str,
        lora_name: Option<String>,
    },
    BlockRemoved {
        block_hashes: Vec<u64>,
        medium: &'static str,
    },
}

/// An event batch, serialized as an array.
#[derive(Debug, Serialize)]
struct Batch(f64, Vec<Event>, u32);

/// The ZeroMQ endpoints that an engine binds, named as in vLLM's `--kv-events-config`. Default:
/// free ports of 127.0.0.1.
#[derive(Debug, Clone, Deserialize)]
#[serde(default)]
pub struct EventEndpoints {
    /// Endpoint for events.
    pub endpoint: String,
    /// Endpoint for replay requests.
    pub replay_endpoint: String,
}

impl Default for EventEndpoints {
    fn default() -> Self {
        let any_port = "tcp://127.0.0.1:*";
        Self {
            endpoint: any_port.into(),
            replay_endpoint: any_port.into(),
        }
    }
}

/// Handle of the thread that owns the event sockets.
#[derive(Debug)]
pub(super) struct Events {
    endpoint: String,
    replay_endpoint: String,
    sender: Option<SyncSender<Vec<Event>>>,
    thread: Option<JoinHandle<()>>,
}

impl Events {
    pub(super) fn start(rank: u32, endpoints: &EventEndpoints) -> anyhow::Result<Self> {
        let context = zmq::Context::new();
        let publish = context.socket(zmq::PUB)?;
        let replay = context.socket(zmq::ROUTER)?;
        let endpoint = bind(&publish, &endpoints.endpoint)?;
        let replay_endpoint = bind(&replay, &endpoints.replay_endpoint)?;
        let (sender, batches) = sync_channel(QUEUE_LEN);
        let thread = std::thread::Builder::new()
            .name("kv-events".into())
            .spawn(move || {
                EventSockets {
                    publish,
                    replay,
                    rank,
                    replay_buffer: VecDeque::new(),
                    seq: 0,
                }
                .run(&batches);
            })?;
        Ok(Self {
            endpoint,
            replay_endpoint,
            sender: Some(sender),
            thread: Some(thread),
        })
    }

    pub(super) fn endpoint(&self) -> &str {
        &self.endpoint
    }

    pub(super) fn replay_endpoint(&self) -> &str {
        &self.replay_endpoint
    }

    /// Publishes the events of one step. Does nothing if there are none.
    pub(super) fn publish(&self, events: Vec<Event>) {
        if let Some(sender) = &self.sender
            && !events.is_empty()
        {
            // Cannot fail: the thread runs until the sender is dropped.
            let _ = sender.send(events);
        }
    }
}

impl Drop for Events {
    fn drop(&mut self) {
        drop(self.sender.take());
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

fn bind(socket: &zmq::Socket, endpoint: &str) -> anyhow::Result<String> {
    socket.set_linger(0)?;
    socket.bind(endpoint)?;
    let endpoint = socket.get_last_endpoint()?;
    endpoint.map_err(|_| anyhow::anyhow!("the endpoint is not valid UTF-8"))
}

struct EventSockets {
    publish: zmq::Socket,
    replay: zmq::Socket,
    /// The data-parallel rank of the events.
    rank: u32,
    replay_buffer: VecDeque<(u64, Vec<u8>)>,
    seq: u64,
}

impl EventSockets {
    fn run(mut self, batches: &Receiver<Vec<Event>>) {
        loop {
            match batches.recv_timeout(Duration::from_millis(TICK_MS.unsigned_abs())) {
                Ok(events) => self.send(events),
                Err(std::sync::mpsc::RecvTimeoutError::Timeout) => {}
                Err(std::sync::mpsc::RecvTimeoutError::Disconnected) => return,
            }
            while let Ok(request) = self.replay.recv_multipart(zmq::DONTWAIT) {
                self.serve_replay(&request);
            }
        }
    }

    fn send(&mut self, events: Vec<Event>) {
        let now = SystemTime::now()
            .duration_since(SystemTime::UNIX_EPOCH)
            .unwrap_or_default();
        let Ok(payload) = rmp_serde::to_vec_named(&Batch(now.as_secs_f64(), events, self.rank))
        else {
            return;
        };
        let seq = self.seq;
        self.seq += 1;
        // Ignore send errors. A slow subscriber misses the batch and requests a replay.
        let _ = self
            .publish
            .send_multipart([&b""[..], &seq.to_be_bytes(), &payload], zmq::DONTWAIT);
        self.replay_buffer.push_back((seq, payload));
        if self.replay_buffer.len() > REPLAY_BUFFER_LEN {
            self.replay_buffer.pop_front();
        }
    }

    fn serve_replay(&self, request: &[Vec<u8>]) {
        let [peer, _, start] = request else { return };
        let Ok(start) = <[u8; 8]>::try_from(start.as_slice()) else {
            return;
        };
        let start = u64::from_be_bytes(start);
        for (seq, payload) in self.replay_buffer.iter().filter(|(seq, _)| *seq >= start) {
            let frames = [&peer[..], b"", b"", &seq.to_be_bytes(), payload];
            let _ = self.replay.send_multipart(frames, zmq::DONTWAIT);
        }
        let _ = self
            .replay
            .send_multipart([&peer[..], b"", b"", &END_SEQ, b""], zmq::DONTWAIT);
    }
}
