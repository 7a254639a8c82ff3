//! Finds the workers to register: `static_workers` in the configuration file, all other modules in Kubernetes.
//!
//! `kubernetes` reads objects from the API into the plain types of `objects`, `facts` has the answers of their engines,
//! `engines` derives the workers from both, `plan` compares these with the registered workers, and `reconciler` applies
//! the difference. Only `kubernetes` depends on the API client, so the other modules are tested without it.

mod command_line;
mod condition;
mod definition;
mod dp_ranks;
mod engine_pod;
mod engines;
mod facts;
mod gauges;
mod kubernetes;
mod leaders;
mod nearest;
mod objects;
mod plan;
mod probe;
mod reconciler;
mod roles;
mod service;
mod shell;
mod states;
mod static_workers;
mod streams;
mod survey;
mod verdict;
mod view;

pub use nearest::NearTerm;
pub(crate) use service::start;
pub(crate) use static_workers::StaticWorkers;
pub use survey::{Survey, SurveyError, survey};
pub use verdict::{PodReport, Selection, ServiceReport, Verdict};
