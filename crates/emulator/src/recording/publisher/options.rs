//! Options of the publisher: endpoints, speed and injected faults.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use super::PublisherError;

/// Options of a [`Publisher`](super::Publisher).
#[derive(Debug, Clone)]
pub struct PublisherOptions {
    /// Host to bind, without port.
    pub host: String,
    /// Engine `i` publishes on this port + `i`; `None` lets the OS choose.
    pub port: Option<u16>,
    /// Engine `i` answers replay requests on this port + `i`; `None` lets the OS choose.
    pub replay_port: Option<u16>,
    /// Engines, by index, that publish by connecting to a subscriber's endpoint, as engines do if
    /// their configured endpoint has a host. All others bind. Replay sockets always bind.
    pub publish_to: BTreeMap<u32, String>,
    /// Speed of publishing.
    pub pace: Pace,
    /// Frames of replay messages.
    pub replay_frames: ReplayFrames,
    /// Replay buffer size per engine, in messages. Older messages are dropped, as in real engines.
    pub buffer_steps: usize,
    /// Send high-water mark per subscriber, in messages. A full queue drops messages, as in real
    /// engines.
    pub hwm: i32,
    /// How long a closed socket continues to send queued messages.
    pub linger: Duration,
    /// Downtime of a restarting engine.
    pub downtime: Duration,
    /// Number of subscriptions per engine to wait for, at the start and after a restart.
    pub subscribers: usize,
    /// Timeout for subscriptions after a restart. Only applies to engines that had subscribers.
    pub resubscribe_wait: Duration,
    /// Injected faults.
    pub faults: Faults,
}

impl Default for PublisherOptions {
    fn default() -> Self {
        Self {
            host: "127.0.0.1".into(),
            port: None,
            replay_port: None,
            publish_to: BTreeMap::new(),
            pace: Pace::Unpaced,
            replay_frames: ReplayFrames::Three,
            // vLLM's own default.
            buffer_steps: 10_000,
            // Larger than any recording, so that only injected faults lose messages.
            hwm: 1_000_000,
            linger: Duration::from_secs(1),
            downtime: Duration::from_millis(300),
            subscribers: 1,
            resubscribe_wait: Duration::from_secs(10),
            faults: Faults::default(),
        }
    }
}

/// Speed of publishing. The clock restarts with each call to play.
#[derive(Debug, Clone, Copy, PartialEq, Default)]
pub enum Pace {
    /// As fast as possible.
    #[default]
    Unpaced,
    /// Messages per second, over all engines.
    Rate(f64),
    /// The recorded timing, accelerated by this factor.
    Speed(f64),
}

/// Frames of a replay message after its empty delimiter.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ReplayFrames {
    /// `seq, payload`: vLLM before 0.26, SGLang before 0.5.22.
    Two,
    /// `topic, seq, payload`: later releases.
    #[default]
    Three,
}

/// A range of one engine's messages, by sequence number. The range applies again after each
/// recorded restart.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SeqRange {
    /// The engine's index.
    pub engine: u32,
    /// First to last seq.
    pub seqs: RangeInclusive<u64>,
}

impl SeqRange {
    /// Creates a range of messages.
    pub fn new(engine: u32, seqs: RangeInclusive<u64>) -> Self {
        Self { engine, seqs }
    }

    fn contains(&self, engine: u32, seq: u64) -> bool {
        self.engine == engine && self.seqs.contains(&seq)
    }
}

/// Injected faults.
#[derive(Debug, Clone, Default)]
pub struct Faults {
    /// Messages that are not published but can be replayed, as after a full send queue.
    pub drop: Vec<SeqRange>,
    /// Messages that are neither published nor can be replayed.
    pub lose: Vec<SeqRange>,
    /// Messages that are published twice in a row.
    pub dup: Vec<SeqRange>,
    /// Fraction of messages dropped at random, from 0 to 1. An engine's last message before
    /// playback stops is never dropped, because only a later message could reveal the loss.
    pub drop_fraction: f64,
    /// Seed of the random drops.
    pub seed: u64,
    /// The (engine, seq) pairs after which that engine restarts. It then immediately republishes
    /// its messages from seq 0, so that the cache hits recorded for later queries stay valid.
    pub restart_after: Vec<(u32, u64)>,
    /// Faults of replay sockets, by engine.
    pub replay: BTreeMap<u32, ReplayFault>,
}

/// A fault of an engine's replay socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ReplayFault {
    /// No fault.
    #[default]
    None,
    /// Sends messages with wrong frame counts and seq widths, and no end marker.
    Garbage,
    /// Accepts requests and never answers.
    Silent,
    /// Sends all messages, but no end marker.
    NoEndMarker,
    /// Sends this many messages, then closes the socket until the engine restarts or the fault is
    /// set again.
    DieMidway(usize),
    /// Sends this many messages and then stops, like an engine that hangs.
    StallAfter(usize),
}

impl Faults {
    pub(super) fn drops(&self, engine: u32, seq: u64) -> bool {
        self.drop.iter().any(|range| range.contains(engine, seq))
    }

    pub(super) fn loses(&self, engine: u32, seq: u64) -> bool {
        self.lose.iter().any(|range| range.contains(engine, seq))
    }

    pub(super) fn duplicates(&self, engine: u32, seq: u64) -> bool {
        self.dup.iter().any(|range| range.contains(engine, seq))
    }

    /// Returns true if the record at `position` is dropped at random.
    pub(super) fn drops_randomly(&self, position: usize) -> bool {
        let random =
            crate::recording::splitmix64(self.seed ^ crate::recording::splitmix64(position as u64));
        // The upper 53 bits, which an f64 represents exactly, scaled to 0..1.
        ((random >> 11) as f64) / ((1u64 << 53) as f64) < self.drop_fraction
    }

    fn engines(&self) -> impl Iterator<Item = (&'static str, u32)> + '_ {
        let ranges = [
            ("faults.drop", &self.drop),
            ("faults.lose", &self.lose),
            ("faults.dup", &self.dup),
        ];
        let ranges = ranges
            .into_iter()
            .flat_map(|(name, list)| list.iter().map(move |range| (name, range.engine)));
        let restarts = self
            .restart_after
            .iter()
            .map(|&(engine, _)| ("faults.restart_after", engine));
        let replay = self.replay.keys().map(|&engine| ("faults.replay", engine));
        ranges.chain(restarts).chain(replay)
    }
}

impl PublisherOptions {
    /// Checks the options for a recording with this many engines.
    pub(super) fn check(&self, engines: usize) -> Result<(), PublisherError> {
        let bad = |field, problem| Err(PublisherError::BadOption { field, problem });
        if let Pace::Rate(pace) | Pace::Speed(pace) = self.pace
            && !(pace.is_finite() && pace > 0.0)
        {
            return bad("pace", format!("{pace} is not a number above 0"));
        }
        let fraction = self.faults.drop_fraction;
        if !(0.0..=1.0).contains(&fraction) {
            return bad(
                "faults.drop_fraction",
                format!("{fraction} is not within 0 to 1"),
            );
        }
        for (field, engine) in self.faults.engines() {
            if engine as usize >= engines {
                return bad(
                    field,
                    format!("engine {engine}, the recording has {engines}"),
                );
            }
        }
        for (&engine, endpoint) in &self.publish_to {
            if engine as usize >= engines {
                return bad(
                    "publish_to",
                    format!("engine {engine}, the recording has {engines}"),
                );
            }
            if !endpoint.starts_with("tcp://") && !endpoint.starts_with("ipc://") {
                return bad(
                    "publish_to",
                    format!("{endpoint:?} is neither tcp://host:port nor ipc://path"),
                );
            }
        }
        for (field, port) in [("port", self.port), ("replay_port", self.replay_port)] {
            if let Some(port) = port
                && (port == 0 || usize::from(port) + engines > 1 + usize::from(u16::MAX))
            {
                return bad(
                    field,
                    format!(
                        "{port} is out of range: {engines} consecutive ports from 1 to 65535 are needed"
                    ),
                );
            }
        }
        if let (Some(publish), Some(replay)) = (self.port, self.replay_port)
            && usize::from(publish.abs_diff(replay)) < engines
        {
            return bad(
                "replay_port",
                format!("{replay} overlaps the {engines} ports from {publish}"),
            );
        }
        if self.hwm < 0 {
            return bad("hwm", format!("{} is below 0 (0 is no limit)", self.hwm));
        }
        if self.buffer_steps == 0 {
            return bad("buffer_steps", "0, must be at least 1".into());
        }
        Ok(())
    }
}
