//! Converts between protocol messages and the node's types. All limits and fields of requests are
//! checked here.

mod answer;
mod definition;
mod descriptions;
mod events;
mod fields;
mod query;
mod reason_text;
mod schedule;
mod scrapes;
mod transfer;

pub(crate) use answer::{
    MatchAnswer, block_hashing, engine_problem, explain_response, hot_response, pool, watch_event,
    worker,
};
pub use definition::check_registration;
pub(crate) use definition::raw_worker;
pub(crate) use descriptions::DescriptionCache;
pub(crate) use events::publication;
pub(crate) use query::{MAX_ITEMS, ValidatedQuery};
pub(super) use schedule::{MAX_PLAN_STEPS, MAX_REPORTS, ValidatedSchedule, report};
pub(crate) use scrapes::engine_state;
