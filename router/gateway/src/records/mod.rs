//! A gateway's request records: the access log, the metrics, and the reports for the nodes' status
//! pages. This is the lowest layer, and depends on neither the fleet nor the pipeline.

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
