//! Recorded KV events of real engines, the engines' own answers to queries, a [`Recorder`], and a
//! [`Publisher`] that replays a recording over ZeroMQ like the engines did.
//!
//! ```
//! use std::time::Duration;
//! use kvindex_emulator::recording::{Baseline, Publisher, PublisherOptions, Recording, Truth, cases_dir};
//!
//! let case = cases_dir().join("restart");
//! let recording = Recording::open(&case)?;
//! let first = Truth::open(&case)?.next().expect("a recording has checkpoints")?;
//!
//! let publisher = Publisher::start(recording, PublisherOptions::default())?;
//! for engine in publisher.endpoints() {
//!     println!("{} publishes on {}, replays on {}", engine.name, engine.publish, engine.replay);
//! }
//! // This example has no subscriber, so the messages are lost.
//! assert!(!publisher.wait_for_subscribers(Duration::from_millis(10)));
//! publisher.play_until(first.pos)?;
//! for query in &first.queries {
//!     for (engine, answer) in query.engines.iter().enumerate() {
//!         println!("engine {engine} has {} tokens of this prompt cached", answer.expected_tokens());
//!     }
//! }
//! assert_eq!(publisher.position(), first.pos);
//! assert_eq!(Baseline::for_case("restart").and_then(|baseline| baseline.by_hash).map(|counts| counts.mismatches), Some(0));
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod baseline;
mod container;
mod header;
mod publisher;
mod recorder;
mod tokens;
mod truth;

use std::path::Path;

pub use baseline::{Baseline, BaselineCounts};
pub use container::{MAX_TOTAL_BYTES, Record, Recording, RecordingError};
pub use header::{EngineHeader, EngineKind, EventGroupKind, GroupHeader, Header, Version};
pub use publisher::{
    EngineEndpoints, Faults, Pace, Publisher, PublisherError, PublisherOptions, PublisherStats,
    ReplayFault, ReplayFrames, SeqRange,
};
pub use recorder::{RecordedStream, Recorder, RecorderError, RecorderOptions, RecorderStats};
pub use tokens::{MAX_PROMPT_TOKENS, PromptSpec, TokenRule, splitmix64};
pub use truth::{Answer, BlockHashes, Checkpoint, Lora, MmItem, Query, Truth, TruthError};

/// Returns the folder with the repository's recordings. It exists only on the machine that built
/// the program.
#[must_use]
pub fn cases_dir() -> &'static Path {
    Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/cases"))
}
