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
//! not 0.
//!
//! Nodes keep these counts so that the status page needs no Prometheus, and has its plots as soon
//! as it is opened. The counts are in memory, so a node that restarts forgets its part. `Traffic`
//! adds up the nodes, and matches their steps by their clocks.
//!
//! Gateways report the result of each request, because the scheduler knows only attempts: it never
//! hears of a refused request, and sees a failure where the client gets the answer of a retry.
//! Nodes cannot scrape the gateways instead, because they do not know them, and may be unable to
//! reach them. A request counts when it ends, so the TTFT of a long answer appears late.
//!
//! - **Hit rate** comes from the engines' counters, or else from the responses (`sources.rs`). One
//!   window has one source, so that a plot compares like with like.
//! - **TTFT** runs from a request's arrival at the gateway, and only streamed responses have one.
//!   The engines' own histograms would omit the time in the gateway and in kvindex's queue, and so
//!   would flatter the scheduler.
//! - **Errors** are the requests whose client got an error, including those that the request has
//!   caused (`invalid`). A successful retry is no error, and neither is a client that leaves early
//!   (`cancelled`).
//! - **Waiting requests** are those in kvindex's queue plus those in the engines' own queues.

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
