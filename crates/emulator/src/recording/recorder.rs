//! Records the event streams of a running engine, without decoding them.
//!
//! Each stream begins with the engine's replay buffer, and continues with its live batches. A jump
//! in the sequence numbers is filled from the replay buffer too, so the file has only the gaps that
//! a subscriber could not repair either.

use std::collections::HashSet;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use serde_json::json;
use thiserror::Error;
use zmq::{Context, DONTWAIT, POLLIN, Socket, SocketType};

use super::container::{MAX_PAYLOAD_BYTES, Record, RecordingWriter};
use super::header::{EngineKind, Version};

/// Sequence number of the marker that ends a replay.
const END_SEQ: u64 = u64::MAX;

/// Options of a recorder.
#[derive(Debug, Clone)]
pub struct RecorderOptions {
    /// The file to create. Its name must end with `.kvrec.gz` for
    /// [`Recording::open`](super::Recording::open).
    pub path: PathBuf,
    /// The engine's software.
    pub engine: EngineKind,
    /// The engine's release.
    pub version: Version,
    /// The model that the engine serves.
    pub model: String,
    /// One stream for each data-parallel rank.
    pub streams: Vec<RecordedStream>,
    /// Limit of the batches' size before compression, in bytes.
    pub max_bytes: u64,
    /// Time without a response after which a replay socket counts as silent.
    pub replay_timeout: Duration,
}

/// The sockets of one data-parallel rank.
#[derive(Debug, Clone)]
pub struct RecordedStream {
    /// The engine name that this stream gets when the recording is played.
    pub name: String,
    /// The data-parallel rank.
    pub dp_rank: u32,
    /// The PUB socket that the engine binds, such as `tcp://10.0.0.7:5557`.
    pub endpoint: String,
    /// The engine's replay socket, if it has one.
    pub replay_endpoint: Option<String>,
    /// The topic to subscribe to; empty for all topics.
    pub topic: String,
}

/// Progress counters of a [`Recorder`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RecorderStats {
    /// Batches in the file.
    pub batches: u64,
    /// The part of `batches` that came from replay buffers.
    pub replayed: u64,
    /// Batches that the engine has published since its start, and that neither socket has
    /// delivered.
    pub missed: u64,
    /// Size of the batches before compression, in bytes.
    pub bytes: u64,
    /// Whether a batch did not fit into [`RecorderOptions::max_bytes`]. No later one is written.
    pub is_full: bool,
}

/// Why a recording has failed.
#[derive(Debug, Error)]
pub enum RecorderError {
    /// The file exists already, or cannot be written.
    #[error("cannot write {path}: {source}")]
    File {
        /// The file.
        path: PathBuf,
        /// The I/O error.
        source: io::Error,
    },
    /// A socket cannot be opened or read.
    #[error("cannot read from {endpoint}: {source}")]
    Socket {
        /// The engine's endpoint.
        endpoint: String,
        /// ZeroMQ's error.
        source: zmq::Error,
    },
}

/// Writes the batches of an engine to a file. Call [`poll`](Self::poll) in a loop, and then
/// [`finish`](Self::finish).
pub struct Recorder {
    context: Context,
    options: RecorderOptions,
    subscriptions: Vec<Subscription>,
    writer: RecordingWriter,
    started: Instant,
    digests: RandomState,
    stats: RecorderStats,
}

/// The socket of one stream, and the recorder's position in it.
struct Subscription {
    socket: Socket,
    /// Sequence number of the next batch to write.
    next_seq: u64,
    /// Digests of the last replay's batches, which may still arrive live. Sequence numbers cannot
    /// identify them, because a restarted engine reuses its numbers.
    replayed: HashSet<u64>,
    /// Sequence number of the last live batch.
    last_live_seq: Option<u64>,
}

/// A received event batch, not decoded.
#[derive(Hash)]
struct Message {
    seq: u64,
    payload: Vec<u8>,
}

impl Message {
    /// Parses the frames of a live or a replayed batch. Both end with the sequence number and the
    /// payload.
    fn from_frames(mut frames: Vec<Vec<u8>>) -> Option<Self> {
        let payload = frames.pop()?;
        let seq = u64::from_be_bytes(*frames.last()?.first_chunk()?);
        Some(Self { seq, payload })
    }
}

impl Recorder {
    /// Subscribes to the streams, creates the file, and writes the replay buffers to it.
    ///
    /// # Errors
    /// Returns an error if an endpoint is invalid, or if the file exists or cannot be written.
    pub fn start(options: RecorderOptions) -> Result<Self, RecorderError> {
        let context = Context::new();
        let mut subscriptions = Vec::new();
        for stream in &options.streams {
            let socket = connect(&context, SocketType::SUB, &stream.endpoint)?;
            let subscribed = socket.set_subscribe(stream.topic.as_bytes());
            subscribed.map_err(socket_error(&stream.endpoint))?;
            subscriptions.push(Subscription {
                socket,
                next_seq: 0,
                replayed: HashSet::new(),
                last_live_seq: None,
            });
        }
        let writer = RecordingWriter::create(&options.path, &options.header());
        let mut recorder = Self {
            context,
            subscriptions,
            writer: writer.map_err(|source| options.file_error(source))?,
            options,
            started: Instant::now(),
            digests: RandomState::new(),
            stats: RecorderStats::default(),
        };
        for stream in 0..recorder.subscriptions.len() {
            recorder.catch_up(stream)?;
        }
        Ok(recorder)
    }

    /// Waits up to `timeout` for live batches, and writes at most one per stream. Fills any gap
    /// before it from the replay buffer.
    ///
    /// # Errors
    /// Returns an error if a socket cannot be read, or the file cannot be written.
    pub fn poll(&mut self, timeout: Duration) -> Result<(), RecorderError> {
        let sockets = self.subscriptions.iter().map(|stream| &stream.socket);
        let mut items: Vec<_> = sockets.map(|socket| socket.as_poll_item(POLLIN)).collect();
        // Ignore errors: a signal only interrupts the wait, and any other error recurs when the
        // sockets are read.
        let _ = zmq::poll(&mut items, timeout.as_millis() as i64);
        for stream in 0..self.subscriptions.len() {
            let endpoint = &self.options.streams[stream].endpoint;
            match self.subscriptions[stream].socket.recv_multipart(DONTWAIT) {
                Ok(frames) => {
                    if let Some(message) = Message::from_frames(frames) {
                        self.record_live(stream, message)?;
                    }
                }
                Err(zmq::Error::EAGAIN | zmq::Error::EINTR) => {}
                Err(source) => return Err(socket_error(endpoint)(source)),
            }
        }
        Ok(())
    }

    /// Returns the progress counters.
    #[must_use]
    pub fn stats(&self) -> RecorderStats {
        self.stats
    }

    /// Completes the file.
    ///
    /// # Errors
    /// Returns an error if the file cannot be written.
    pub fn finish(self) -> Result<RecorderStats, RecorderError> {
        let finished = self.writer.finish();
        finished.map_err(|source| self.options.file_error(source))?;
        Ok(self.stats)
    }

    fn record_live(&mut self, stream: usize, message: Message) -> Result<(), RecorderError> {
        let digest = self.digests.hash_one(&message);
        let subscription = &mut self.subscriptions[stream];
        let previous_seq = subscription.last_live_seq.replace(message.seq);
        // Skip a live batch if a replay has already advanced past its sequence number. After
        // waiting in the socket's queue, the batch can be older than the whole replay buffer, and
        // its low number must not be mistaken for a restart.
        let is_overtaken = previous_seq
            .is_some_and(|previous| previous < message.seq && message.seq < subscription.next_seq);
        if subscription.replayed.remove(&digest) || is_overtaken {
            return Ok(());
        }
        subscription.replayed.clear();
        let has_restarted = message.seq < subscription.next_seq;
        if has_restarted {
            subscription.next_seq = 0;
        }
        if message.seq > subscription.next_seq {
            self.catch_up(stream)?;
        }
        if message.seq >= self.subscriptions[stream].next_seq {
            self.write(stream, message)?;
        }
        Ok(())
    }

    /// Writes the batches of the replay buffer that follow the last written one.
    fn catch_up(&mut self, stream: usize) -> Result<(), RecorderError> {
        let Some(endpoint) = self.options.streams[stream].replay_endpoint.clone() else {
            return Ok(());
        };
        // An engine drops the responses that exceed its send queue, so a long replay can take
        // several requests.
        loop {
            let batches_before = self.stats.batches;
            let is_complete = self.replay(stream, &endpoint)?;
            if is_complete || self.stats.batches == batches_before {
                return Ok(());
            }
        }
    }

    /// Requests one replay, and writes it up to its first gap. Returns true if it has reached its
    /// end marker.
    fn replay(&mut self, stream: usize, endpoint: &str) -> Result<bool, RecorderError> {
        let socket = connect(&self.context, SocketType::DEALER, endpoint)?;
        let first_seq = self.subscriptions[stream].next_seq;
        let timeout_ms = self.options.replay_timeout.as_millis() as i32;
        socket
            .set_rcvtimeo(timeout_ms)
            .and_then(|()| socket.send_multipart([&b""[..], &first_seq.to_be_bytes()], DONTWAIT))
            .map_err(socket_error(endpoint))?;
        while !self.stats.is_full {
            let message = match socket.recv_multipart(0) {
                Ok(frames) => Message::from_frames(frames),
                Err(zmq::Error::EAGAIN | zmq::Error::EINTR) => None,
                Err(source) => return Err(socket_error(endpoint)(source)),
            };
            let Some(message) = message else {
                return Ok(false);
            };
            if message.seq == END_SEQ {
                return Ok(true);
            }
            // The replay buffer may begin later than requested. After its first batch, a gap means
            // that a response was dropped.
            let subscription = &mut self.subscriptions[stream];
            let is_start = subscription.next_seq == first_seq && message.seq > first_seq;
            if message.seq != subscription.next_seq && !is_start {
                return Ok(false);
            }
            subscription
                .replayed
                .insert(self.digests.hash_one(&message));
            self.write(stream, message)?;
            if !self.stats.is_full {
                self.stats.replayed += 1;
            }
        }
        Ok(true)
    }

    fn write(&mut self, stream: usize, message: Message) -> Result<(), RecorderError> {
        let record = Record {
            engine: stream as u32,
            seq: message.seq,
            t_us: self.started.elapsed().as_micros() as u64,
            topic: self.options.streams[stream].topic.clone().into_bytes(),
            payload: message.payload,
        };
        let bytes = self.stats.bytes + record.stored_bytes();
        self.stats.is_full |= bytes > self.options.max_bytes;
        if self.stats.is_full {
            return Ok(());
        }
        let written = self.writer.append(&record);
        written.map_err(|source| self.options.file_error(source))?;
        let subscription = &mut self.subscriptions[stream];
        let skipped = record.seq - subscription.next_seq;
        subscription.next_seq = record.seq.saturating_add(1);
        self.stats.missed = self.stats.missed.saturating_add(skipped);
        self.stats.batches += 1;
        self.stats.bytes = bytes;
        Ok(())
    }
}

impl std::fmt::Debug for Recorder {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut fields = formatter.debug_struct("Recorder");
        fields.field("stats", &self.stats).finish_non_exhaustive()
    }
}

impl RecorderOptions {
    /// Returns the JSON form of the recording's [`Header`](super::Header).
    fn header(&self) -> serde_json::Value {
        let streams = self.streams.iter().enumerate();
        let engines = streams.map(|(index, stream)| {
            json!({"index": index, "name": stream.name, "topic": stream.topic, "dp_rank": stream.dp_rank})
        });
        json!({
            "case": "recorded",
            "engine": self.engine.to_string(),
            "version": self.version.to_string(),
            "model": self.model,
            "engines": engines.collect::<Vec<_>>(),
        })
    }

    fn file_error(&self, source: io::Error) -> RecorderError {
        let path = self.path.clone();
        RecorderError::File { path, source }
    }
}

fn connect(context: &Context, kind: SocketType, endpoint: &str) -> Result<Socket, RecorderError> {
    let open = || {
        let socket = context.socket(kind)?;
        socket.set_linger(0)?;
        socket.set_ipv6(true)?;
        socket.set_maxmsgsize(MAX_PAYLOAD_BYTES.into())?;
        socket.connect(endpoint)?;
        Ok(socket)
    };
    open().map_err(socket_error(endpoint))
}

fn socket_error(endpoint: &str) -> impl Fn(zmq::Error) -> RecorderError {
    move |source| RecorderError::Socket {
        endpoint: endpoint.to_owned(),
        source,
    }
}
