//! Finds inference engines in Kubernetes: pods become worker definitions, and each pod gets a
//! [`Verdict`].
//!
//! 1. [`connect`] and [`watch`] keep a [`View`] of the pods and Services, as plain types.
//! 2. [`evaluate`] derives the workers from these and from the engines' own answers
//!    ([`EngineFacts`]).
//! 3. [`plan`] compares them with the registered workers. The node applies the difference.
//!
//! Steps 2 and 3 are pure functions. [`survey`] lists and evaluates once, for the command line.
//! [`InferencePool`] follows the pods behind a gateway, for the endpoint picker.
//!
//! Two errors must never happen: a match with a block that its engine does not hold, and the loss
//! of a whole fleet because the API server is unavailable for a minute. These rules prevent them:
//!
//! - Nothing is derived from single events. So the next round corrects a change that was missed,
//!   applied twice or reverted by hand.
//! - A worker is one start of one container, and not an IP address, because addresses are reused.
//!   An EndpointSlice shows neither a container's restart nor a pod's labels, so pods are watched
//!   too.
//! - No worker is removed because of an incomplete view, however long a watch fails.
//! - Only the leader of shard 0 watches, and it starts with a new list. A follower's permanent
//!   watch could be behind, so after an election it would remove workers that the last leader has
//!   just registered. If every node registered what it sees, their different views would register
//!   and remove a worker repeatedly.
//!
//! A node's readiness does not depend on discovery, because it can serve the registered workers
//! without it. There is no operator with a custom resource, because that is one more component to
//! install, and fleets already have labels.

mod addresses;
mod api;
mod command_line;
mod condition;
mod config;
mod definition;
mod dp_ranks;
mod engine_pod;
mod engines;
mod facts;
mod inference_pool;
mod labels;
mod leaders;
mod mooncake;
mod nearest;
mod objectives;
mod objects;
mod plan;
mod probe;
mod programs;
mod proxies;
mod ranks;
mod roles;
mod selector;
mod shell;
mod states;
mod survey;
mod transfer;
mod verdict;
mod view;

pub use api::{KubeClient, KubeWatches, NewSecret, PodTemplate, SecretData, connect, watch};
pub use condition::{Condition, Conditions, DiscoveryFailure};
pub use config::{
    DiscoveryConfig, DiscoveryTimers, InvalidSetting, LabelKeys, PortRef, PortSettings,
};
pub use definition::FoundEngine;
pub use dp_ranks::DpRanks;
pub use engines::{Evaluation, evaluate};
pub use facts::{EngineFacts, KnownFacts};
pub use inference_pool::{InferencePool, PoolPod, PoolPods};
pub use mooncake::{MasterNotFound, mooncake_masters};
pub use nearest::NearTerm;
pub use objects::KubeObjects;
pub use plan::{KnownWorker, ReconcilePlan, SettingsState, plan};
pub use probe::PortState;
pub use selector::{Selector, SelectorError};
pub use states::{EngineState, EngineStates};
pub use survey::{NO_ENGINES_NOTE, Survey, SurveyError, nearest_labels, survey};
pub use verdict::{PodReport, Selection, ServiceReport, Verdict, VerdictKind};
pub use view::{View, WatchHealth};
