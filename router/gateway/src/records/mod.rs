//! A gateway's request records: the access log, the metrics, and the reports for the nodes' status
//! pages. This is the lowest layer, and depends on neither the fleet nor the pipeline.
//!
//! A request has one record, which is written when its last handle is dropped. A request can end at
//! any `await`, for example when its client leaves, so no list of places to write it would be
//! complete. A request therefore appears in the log only when it has ended.
//!
//! The metrics' label `model` is the model's name in the index, because clients choose the names in
//! requests, and can make some engines load adapters. Only the log has those names.

mod access_log;
mod counters;
mod coverage;
mod end;
mod metrics;
mod pick;
mod route_name;
mod traffic;

pub(crate) use access_log::{EndedRequests, REQUEST_ID, RequestRecord, TokenUsage};
pub(crate) use counters::{GatewayStatus, ServedBy};
pub(crate) use coverage::{BlindReason, Coverage, MatchedPart, OtherRequest};
pub(crate) use end::{RequestEnd, StatusRules, is_about_key};
pub(crate) use metrics::CountsByLabel;
pub(crate) use pick::PickRecord;
