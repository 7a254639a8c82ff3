//! Request statistics for the last few minutes, shown at the top of the status page: hit rate, time to
//! first token (TTFT), errors and waiting requests. A node collects them for each model, along with
//! the model's queries, and a gateway for its own requests.
//!
//! | module | content |
//! |---|---|
//! | `steps.rs` | time in steps of 10 s, and a ring with a value for each recent step |
//! | `log.rs` | the counts of a model or a gateway, and the figures that follow from them |
//! | `sources.rs` | whether a hit rate comes from the engines' counters or from the routers' reports |
//! | `engine.rs` | the counts of one engine |
//! | `times.rs` | a histogram of times |
//! | `format.rs` | shares and times as text |
//!
//! Nothing here reads a clock, and nothing is estimated: a figure without a measurement is absent,
//! not 0. See docs/decisions/0073-the-last-minutes.md.

mod engine;
mod format;
mod log;
mod sources;
mod steps;
mod times;

pub use engine::{EngineLog, EngineSums};
pub use format::{NOT_MEASURED, share_text, short_duration, time_text, whole_percent};
pub use log::{TokenSums, TrafficLog, TrafficSum, sum_of_known};
pub use sources::{MAX_DIFFERENCE, MIN_SHOWN_SHARE, SourceComparison};
pub use steps::{MAX_MINUTES, STEP_MS, StepRing, TimeStep, Window};
