//! The request pipeline that picker and router share. They differ only in how a request arrives and
//! leaves.
//!
//! | step | function | file |
//! | --- | --- | --- |
//! | find the API, the model and the stored response that the request names | [`ClientRequest::read`] | `request.rs` |
//! | find the engines that can serve it | [`EligibleEngines::find`] | `candidates.rs` |
//! | get its token ids or its known prefix | [`Pipeline::prepare_prompt`] | `prompt.rs` |
//! | have a node, or else this replica, plan the engines' steps | [`Pipeline::route`] | `route.rs` |
//! | follow the request until its response has ended | [`InFlight::begin`] | `flight/` |

mod caller;
mod candidates;
mod conversations;
mod flight;
mod length;
mod model_names;
mod prompt;
mod queueing;
mod rendering;
mod request;
mod route;
mod short_prompts;
mod transfers;
mod waking;

use kvindex_client::Client;
use kvindex_engines::{EngineAddress, TransferOptions, UnlistedNames};
use kvindex_net::{LogThrottle, ServerTrust, Tasks};
use kvindex_scheduler::Policy;
use std::sync::Arc;
use std::time::Duration;

use crate::budget::{Budget, DEFAULT_MEMORY_BUDGET_BYTES};
use crate::fleet::{AddressForm, Fleet, ProbeKey, Rules, probe_loop};
use crate::records::GatewayStatus;
pub(crate) use caller::CREDENTIAL_HEADERS;
use caller::Callers;
pub(crate) use candidates::{EligibleEngines, Retry};
use conversations::Conversations;
pub(crate) use conversations::SESSION_HEADERS;
pub(crate) use flight::{InFlight, PairHalf};
use model_names::ModelNames;
#[cfg(test)]
pub(crate) use prompt::MAX_QUERY_TOKENS;
pub(crate) use prompt::PreparedPrompt;
use queueing::Objectives;
pub use queueing::QueueOptions;
pub(crate) use queueing::{
    FAIRNESS_HEADERS, HeaderAuthor, MAX_SILENCE, OBJECTIVE_HEADERS, request_flow,
};
use rendering::Rendering;
pub(crate) use request::{ClientRequest, RequestHead};
pub(crate) use route::{Reservations, Route, RouteOptions, RouteTarget};
use short_prompts::SHORT_PROMPT_BYTES;
pub(crate) use transfers::PairCaller;

/// Default time for which a prompt waits for its token ids.
pub const TOKENIZE_TIMEOUT: Duration = Duration::from_millis(150);
/// The `retry-after` for load shedding when admission is enabled, which makes requests wait for KV
/// cache capacity. Such requests free their memory in this process only after minutes, and the
/// OpenAI and Anthropic SDKs honour at most about a minute.
const ADMISSION_RETRY_AFTER: Duration = Duration::from_secs(50);

/// Options that picker and router share.
#[derive(Debug, Clone)]
pub struct GatewayOptions {
    /// Time for which a prompt waits for its token ids, plus 10 ms for each 1,000 tokens of the
    /// prompt and of those ahead of it at the tokenizer.
    pub tokenize_timeout: Duration,
    /// Prompts with fewer bytes of text than this are neither rendered (converted to token ids) nor
    /// matched against the index. With 0, every prompt is rendered.
    pub short_prompt_bytes: usize,
    /// A service that renders requests in place of the engines, such as `vllm launch render`.
    pub render_service: Option<EngineAddress>,
    /// The engine certificates to trust; by default all. If CAs are set, every call to an engine, a
    /// render service or a proxy uses TLS, and the certificate must contain the called host or the
    /// name configured for all of these servers.
    pub engine_trust: ServerTrust,
    /// The API key for probing the engines.
    pub probe_key: ProbeKey,
    /// The limits for retries and ejections.
    pub rules: Rules,
    /// Whether responses to accepted requests may include headers that explain the routing
    /// decision. The headers reveal engines and cached prefixes.
    pub explain_headers: bool,
    /// Memory for connections, requests and unread responses.
    pub memory_budget_bytes: usize,
    /// Which engines get a request whose model name no engine lists.
    pub unlisted_names: UnlistedNames,
    /// How engines are chosen.
    pub policy: Policy,
    /// Priorities, and the time for which a request may wait.
    pub queue: QueueOptions,
    /// Whether to use prefill/decode disaggregation even for short prompts.
    pub always_split: bool,
    /// Whether an engine may be asked to pull a prefix from a peer.
    pub allows_pulls: bool,
    /// The keys of `kv_transfer_params` that clients may set.
    pub transfer_options: TransferOptions,
}

impl Default for GatewayOptions {
    fn default() -> Self {
        Self {
            tokenize_timeout: TOKENIZE_TIMEOUT,
            short_prompt_bytes: SHORT_PROMPT_BYTES,
            render_service: None,
            engine_trust: ServerTrust::AnyCertificate,
            probe_key: ProbeKey::default(),
            rules: Rules::default(),
            explain_headers: false,
            memory_budget_bytes: DEFAULT_MEMORY_BUDGET_BYTES,
            unlisted_names: UnlistedNames::default(),
            policy: Policy::Cost,
            queue: QueueOptions::default(),
            always_split: false,
            allows_pulls: true,
            transfer_options: TransferOptions::default(),
        }
    }
}

/// The state that all requests of a picker or a router share.
#[derive(Debug)]
pub(crate) struct Pipeline {
    pub(crate) client: Client,
    pub(crate) fleet: Arc<Fleet>,
    pub(crate) budget: Arc<Budget>,
    pub(crate) status: GatewayStatus,
    pub(crate) objectives: Objectives,
    pub(crate) options: GatewayOptions,
    pub(crate) callers: Callers,
    rendering: Arc<Rendering>,
    conversations: Conversations,
    model_names: Arc<ModelNames>,
    refused_calls: LogThrottle,
    removed_transfer_keys: LogThrottle,
    skipped_queue: LogThrottle,
}

impl Pipeline {
    /// Creates the pipeline of `front`, which is `picker` or `router`.
    pub(crate) fn new(
        front: &'static str,
        client: Client,
        options: &GatewayOptions,
        form: AddressForm,
    ) -> Arc<Self> {
        let fleet = Fleet::new(
            client.clone(),
            form,
            &options.engine_trust,
            options.rules,
            options.unlisted_names,
        );
        Arc::new(Self {
            status: GatewayStatus::new(front, &client),
            client,
            budget: if options.queue.admission {
                Budget::with_retry_after(options.memory_budget_bytes, ADMISSION_RETRY_AFTER)
            } else {
                Budget::new(options.memory_budget_bytes)
            },
            objectives: Objectives::new(options.queue.objectives.clone()),
            options: options.clone(),
            callers: Callers::new(),
            rendering: Rendering::new(fleet.http.clone(), options),
            conversations: Conversations::default(),
            model_names: ModelNames::new(Arc::clone(&fleet), options.tokenize_timeout),
            refused_calls: LogThrottle::default(),
            removed_transfer_keys: LogThrottle::default(),
            skipped_queue: LogThrottle::default(),
            fleet,
        })
    }

    /// Starts the tasks that keep the fleet up to date. Calls `on_refresh` after each refresh of
    /// the worker list.
    pub(crate) fn follow_engines(&self, on_refresh: impl Fn() + Send + 'static) -> Tasks {
        let mut tasks = Tasks::default();
        tasks.spawn(
            "worker list",
            Arc::clone(&self.fleet).refresh_loop(on_refresh),
        );
        tasks.spawn(
            "engine monitor",
            Arc::clone(&self.fleet).monitor_loop(self.options.probe_key.clone()),
        );
        let probes = probe_loop(Arc::clone(&self.fleet), self.options.probe_key.clone());
        tasks.spawn("engine probes", probes);
        tasks
    }
}
