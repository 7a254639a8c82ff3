//! Publishes a recording over ZeroMQ as the engines did. Each engine has an XPUB socket and a
//! ROUTER socket for replays.
//!
//! Wire format of vLLM and SGLang: events are `[topic, seq u64 big-endian, payload]`. A replay
//! request `[empty, start seq]` is answered with one message for each buffered batch from that seq
//! on, and an end marker with seq `ff` x 8.

mod engine;
mod options;
mod player;
mod replay;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{RecvTimeoutError, SyncSender, sync_channel};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use thiserror::Error;

pub use options::{Faults, Pace, PublisherOptions, ReplayFault, ReplayFrames, SeqRange};

use crate::recording::container::Recording;
use player::{Command, Player, Shared};

/// Maximum number of waiting commands.
const COMMAND_QUEUE: usize = 8;

/// The endpoints of one engine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EngineEndpoints {
    /// The engine's index in the recording.
    pub engine: u32,
    /// The engine's name in the recording.
    pub name: String,
    /// The engine's ZeroMQ topic.
    pub topic: String,
    /// The engine's data-parallel rank.
    pub dp_rank: u32,
    /// Endpoint to subscribe to, such as `tcp://127.0.0.1:40001`. If the engine connects instead of
    /// binding, the subscriber must bind this endpoint. Stays the same after a restart.
    pub publish: String,
    /// Endpoint for replay requests.
    pub replay: String,
}

/// Counters of the publisher.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct PublisherStats {
    /// Published messages, including duplicates and repeated ones after restarts.
    pub published: u64,
    /// Messages that were not published, but can be replayed.
    pub dropped: u64,
    /// Messages that were neither published nor can be replayed.
    pub lost: u64,
    /// Messages published twice.
    pub duplicated: u64,
    /// Replay requests accepted.
    pub replay_requests: u64,
    /// Messages sent in replays.
    pub replayed: u64,
    /// Replay requests that were ignored because of invalid frames.
    pub bad_replay_requests: u64,
    /// Engine restarts, including recorded ones.
    pub restarts: u64,
}

/// Why the publisher could not start or continue.
#[derive(Debug, Error)]
pub enum PublisherError {
    /// An option is invalid for this recording.
    #[error("publisher option {field}: {problem}")]
    BadOption {
        /// The option.
        field: &'static str,
        /// The problem.
        problem: String,
    },
    /// A port is in use or an address is invalid.
    #[error("cannot bind {endpoint}: {source}")]
    Bind {
        /// The address.
        endpoint: String,
        /// The ZeroMQ error.
        source: zmq::Error,
    },
    /// A socket failed.
    #[error("engine {engine} cannot {doing}: {source}")]
    Socket {
        /// The engine.
        engine: u32,
        /// The failed operation.
        doing: &'static str,
        /// The ZeroMQ error.
        source: zmq::Error,
    },
    /// Waiting for the sockets failed.
    #[error("cannot wait for the sockets: {source}")]
    Poll {
        /// The ZeroMQ error.
        source: zmq::Error,
    },
    /// The recording has no such engine.
    #[error("no engine {engine}: the recording has {engines}")]
    UnknownEngine {
        /// The requested engine.
        engine: u32,
        /// Engines in the recording.
        engines: usize,
    },
    /// The thread could not be started.
    #[error("cannot start the publisher's thread: {source}")]
    Thread {
        /// The I/O error.
        source: std::io::Error,
    },
    /// The publisher was stopped, or failed before.
    #[error("the publisher has stopped")]
    Stopped,
}

/// A running publisher with its own thread. Dropping it closes the sockets.
///
/// Answers replay requests until it is dropped. The methods can be called from several threads and
/// run one at a time; [`position`](Self::position) and [`stats`](Self::stats) always return
/// immediately.
pub struct Publisher {
    recording: Arc<Recording>,
    endpoints: Vec<EngineEndpoints>,
    commands: SyncSender<Command>,
    shared: Arc<Shared>,
    thread: Option<JoinHandle<Result<(), PublisherError>>>,
}

impl Publisher {
    /// Opens all sockets and starts the thread. Publishes nothing yet.
    ///
    /// # Errors
    /// If an option is invalid or an address cannot be bound.
    pub fn start(
        recording: impl Into<Arc<Recording>>,
        options: PublisherOptions,
    ) -> Result<Self, PublisherError> {
        let recording = recording.into();
        options.check(recording.header.engines.len())?;
        let shared = Arc::new(Shared::default());
        let player = Player::open(Arc::clone(&recording), options, Arc::clone(&shared))?;
        let endpoints = player.endpoints();
        let (commands, receiver) = sync_channel(COMMAND_QUEUE);
        let thread = thread::Builder::new()
            .name("recording-publisher".into())
            .spawn(move || player.run(&receiver))
            .map_err(|source| PublisherError::Thread { source })?;
        Ok(Self {
            recording,
            endpoints,
            commands,
            shared,
            thread: Some(thread),
        })
    }

    /// Returns the recording.
    pub fn recording(&self) -> &Recording {
        &self.recording
    }

    /// Returns the endpoints of the engines, by engine index.
    pub fn endpoints(&self) -> &[EngineEndpoints] {
        &self.endpoints
    }

    /// Waits until every engine has its [`subscribers`](PublisherOptions::subscribers). Returns
    /// false after the timeout or if the publisher has stopped. Without subscribers, the first
    /// messages are lost and must be replayed.
    pub fn wait_for_subscribers(&self, timeout: Duration) -> bool {
        self.request(|reply| Command::WaitForSubscribers(timeout, reply))
            .unwrap_or(false)
    }

    /// Publishes until `pos` records of the recording are published (the `pos` of a checkpoint),
    /// and returns their number. Never rewinds. Engines that were [restarted](Self::restart) first
    /// republish their current *generation*: the records since their last start in the recording.
    ///
    /// # Errors
    /// If a socket fails or the publisher is stopped.
    pub fn play_until(&self, pos: usize) -> Result<usize, PublisherError> {
        self.request(|reply| Command::Play(pos, reply))
    }

    /// Publishes the rest of the recording.
    ///
    /// # Errors
    /// Like [`play_until`](Self::play_until).
    pub fn play_all(&self) -> Result<usize, PublisherError> {
        self.play_until(self.recording.records.len())
    }

    /// Like [`play_until`](Self::play_until), and calls `progress` with the position ten times a
    /// second and at the end.
    ///
    /// # Errors
    /// Like [`play_until`](Self::play_until).
    pub fn play_until_with(
        &self,
        pos: usize,
        mut progress: impl FnMut(usize),
    ) -> Result<usize, PublisherError> {
        let (reply, answer) = sync_channel(1);
        self.send(Command::Play(pos, reply))?;
        loop {
            match answer.recv_timeout(Duration::from_millis(100)) {
                Ok(result) => {
                    progress(self.position());
                    return result;
                }
                Err(RecvTimeoutError::Timeout) => progress(self.position()),
                Err(RecvTimeoutError::Disconnected) => return Err(PublisherError::Stopped),
            }
        }
    }

    /// Returns the number of published records.
    pub fn position(&self) -> usize {
        self.shared.position.load(Ordering::Acquire)
    }

    /// Returns the counters.
    pub fn stats(&self) -> PublisherStats {
        self.shared.stats()
    }

    /// Restarts an engine: new sockets on the same ports, an empty replay buffer, seq from 0.
    /// Returns when the engine is running and its previous subscribers are connected again. The
    /// next play first repeats the records of its generation.
    ///
    /// # Errors
    /// If the engine does not exist or its port cannot be bound again.
    pub fn restart(&self, engine: u32) -> Result<(), PublisherError> {
        self.request(|reply| Command::Restart(engine, reply))
    }

    /// Sets the fault of an engine's replay socket, and reopens the socket if it was closed.
    ///
    /// # Errors
    /// If the engine does not exist or its port cannot be bound again.
    pub fn set_replay_fault(&self, engine: u32, fault: ReplayFault) -> Result<(), PublisherError> {
        self.request(|reply| Command::SetReplayFault(engine, fault, reply))
    }

    /// Signals the publisher to stop, even while publishing, and returns immediately. For signal
    /// handlers and other threads. Running and later calls return [`PublisherError::Stopped`].
    pub fn halt(&self) {
        self.shared.stop.store(true, Ordering::Release);
    }

    /// Stops the publisher and waits until its sockets are closed.
    ///
    /// # Errors
    /// If the publisher had failed before.
    pub fn stop(mut self) -> Result<(), PublisherError> {
        self.stop_and_join()
    }

    fn stop_and_join(&mut self) -> Result<(), PublisherError> {
        self.halt();
        match self.thread.take().map(JoinHandle::join) {
            None => Ok(()),
            Some(Ok(result)) => result,
            Some(Err(panic)) => std::panic::resume_unwind(panic),
        }
    }

    fn send(&self, command: Command) -> Result<(), PublisherError> {
        self.commands
            .send(command)
            .map_err(|_| PublisherError::Stopped)
    }

    fn request<T>(
        &self,
        command: impl FnOnce(SyncSender<Result<T, PublisherError>>) -> Command,
    ) -> Result<T, PublisherError> {
        let (reply, answer) = sync_channel(1);
        self.send(command(reply))?;
        answer.recv().map_err(|_| PublisherError::Stopped)?
    }
}

impl Drop for Publisher {
    fn drop(&mut self) {
        // Ignore the result: errors were already returned to the failed command, and a panic while
        // panicking would abort.
        self.halt();
        if let Some(thread) = self.thread.take() {
            drop(thread.join());
        }
    }
}

impl std::fmt::Debug for Publisher {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Publisher")
            .field("case", &self.recording.header.case)
            .field("endpoints", &self.endpoints)
            .field("position", &self.position())
            .finish_non_exhaustive()
    }
}
