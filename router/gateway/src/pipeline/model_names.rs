//! Resolves a request's `model` if it does not name a base model: an adapter, or a name that no
//! engine lists.
//!
//! **An unlisted name** may be an adapter that was just loaded, so the engines' model lists are
//! refreshed before routing. Clients control the names, so refreshes are rate-limited; above the
//! limit, a request uses the cached lists. A refresh calls the engines of all models on behalf of
//! all clients, so it sends no client's credential.
//!
//! **An adapter that engines load on demand** may be routed to any vLLM engine of its model.
//! Engines do not report this ability. It is inferred when an engine lacks the adapter, accepts a
//! call that names it, and then lists it:
//!
//! ```text
//! no engine lists `sql` → a request for it is accepted by A     → A lists `sql` → on demand
//! only A lists `sql`    → B accepts `/tokenize` for it: a trial → B lists `sql` → on demand
//! on demand             → C answers a request with 404          → only the engines that list it
//! ```
//!
//! The evidence is kept for each adapter. A flag would be wrong for a fleet that also has adapters
//! which an operator has placed. Each replica's trial may load an adapter at one engine that would
//! not have needed it.
//!
//! **A name that still no engine lists** goes only to engines that check names, such as vLLM, or
//! whose list cannot be read. A fleet with one model may be a fleet of two whose other model is
//! loading or has left, and SGLang and llama.cpp answer any name with status 200.
//! `--any-model-name` is for clients that rely on that. In a fleet of several models, an adapter
//! that no engine has loaded yet gets 404, because its base model is unknown.
//!
//! **A name that several models share** is matched in one of them: the one with that name, or else
//! the one with most engines. The engines of the others get requests by their load.
//!
//! The replica refreshes the lists itself. If it asked a node to do so, the next list of workers
//! could come from another node, which has not read them yet. A flood of unknown names can delay a
//! new adapter until a node has read it.

use axum::http::StatusCode;
use futures_util::{StreamExt, stream};
use kvindex_core::EngineKind;
use kvindex_engines::{EngineCall, NameListing, ServedModels};
use quick_cache::sync::Cache;
use serde_json::json;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Mutex, Semaphore};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::fleet::{Condition, Engine, Fleet};

/// Burst limit for refreshes of the model lists, for example while an operator loads several
/// adapters.
const REFRESH_BURST: u32 = 3;
/// Minimum average interval between refreshes. In a large fleet, `REFRESH_INTERVAL_PER_ENGINE`
/// times the number of engines applies instead, which allows 100 calls to engines a second.
const MIN_REFRESH_INTERVAL: Duration = Duration::from_secs(1);
const REFRESH_INTERVAL_PER_ENGINE: Duration = Duration::from_millis(10);
/// Minimum timeout of a refresh. A busy engine responds within it, and a hung engine cannot delay a
/// request beyond it.
const MIN_REFRESH_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum concurrent calls in one refresh, which bounds its connections.
const CALLS_PER_REFRESH: usize = 64;
/// Maximum number of cached findings, each of which records how the engines treat one model name.
/// Only names that an engine accepted are cached.
const MAX_FINDINGS: usize = 4096;
/// Time after which a name that was not loaded on demand is checked again: the engines may have
/// restarted with other flags.
const RECHECK_TIME: Duration = Duration::from_secs(600);
/// Maximum concurrent checks for on-demand loading. Each is a task that mostly sleeps.
const MAX_CHECKS: usize = 64;
/// Delay before a trial, which tests whether an engine loads an adapter on demand. If an operator
/// loads the adapter on several engines, all of them list it by then.
const TRIAL_DELAY: Duration = Duration::from_secs(5);
/// Timeout of each call in a trial. The engine may download the adapter during the call.
const TRIAL_TIMEOUT: Duration = Duration::from_secs(60);
/// Number of times to check an engine's model list for a newly loaded adapter. This takes 30 s, in
/// which a node polls the engine several times.
const LISTING_LOOKS: u32 = 120;
const LISTING_INTERVAL: Duration = Duration::from_millis(250);
/// A model name that does not exist. An engine that accepts it accepts any name.
const CONTROL_NAME: &str = "kvindex-no-such-adapter";

/// This replica's findings about adapters and unlisted model names.
#[derive(Debug)]
pub(super) struct ModelNames {
    fleet: Arc<Fleet>,
    refresh_timeout: Duration,
    /// Locked while the model lists are refreshed, so that concurrent requests share one refresh.
    refreshes: Mutex<RefreshLog>,
    findings: Cache<String, Finding>,
    checks: Arc<Semaphore>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Finding {
    /// An engine accepted the name without listing it, as SGLang does with `default`. Requests for
    /// it trigger no refresh.
    AcceptedUnlisted {
        at: Instant,
    },
    /// Only the engines that list the adapter are known to serve it.
    OnlyWhereListed {
        at: Instant,
    },
    OnDemand,
}

#[derive(Debug)]
struct RefreshLog {
    /// Rate limiter state: the time at which the full burst is available again.
    paid_at: Instant,
    last: Option<Arc<ListRefresh>>,
}

/// One refresh of all engines' model lists.
#[derive(Debug)]
struct ListRefresh {
    began: Instant,
    /// The `host:port` of each engine that responded.
    answered: HashSet<String>,
}

/// A request's `model` that does not name a base model.
#[derive(Debug, Clone)]
pub(super) struct RequestedName {
    names: Arc<ModelNames>,
    name: String,
    listing: NameListing,
    /// A refresh of the model lists that began after the request arrived.
    list_refresh: Option<Arc<ListRefresh>>,
}

impl RefreshLog {
    /// Counts a refresh and returns true, unless it would exceed the rate limit.
    fn admit(&mut self, now: Instant, engines: usize) -> bool {
        let interval = MIN_REFRESH_INTERVAL.max(REFRESH_INTERVAL_PER_ENGINE * engines as u32);
        let paid_at = self.paid_at.max(now) + interval;
        let is_admitted = paid_at <= now + interval * REFRESH_BURST;
        if is_admitted {
            self.paid_at = paid_at;
        }
        is_admitted
    }
}

impl ModelNames {
    /// Creates an instance without findings. `tokenize_timeout`, the operator's timeout for the
    /// engines' HTTP servers, also applies to refreshes if it exceeds `MIN_REFRESH_TIMEOUT`.
    pub(super) fn new(fleet: Arc<Fleet>, tokenize_timeout: Duration) -> Arc<Self> {
        Arc::new(Self {
            fleet,
            refresh_timeout: tokenize_timeout.max(MIN_REFRESH_TIMEOUT),
            refreshes: Mutex::new(RefreshLog {
                paid_at: Instant::now(),
                last: None,
            }),
            findings: Cache::new(MAX_FINDINGS),
            checks: Arc::new(Semaphore::new(MAX_CHECKS)),
        })
    }

    /// Looks up a request's `model`, and refreshes the engines' model lists if none contains it.
    /// Returns `None` for a base model, in O(1).
    pub(super) async fn look_up(self: &Arc<Self>, name: &str) -> Option<RequestedName> {
        let mut listing = self.listing(name);
        let mut list_refresh = None;
        if listing == NameListing::Unlisted && !self.is_accepted_unlisted(name) {
            // Allow twice the timeout: the request may first wait for a refresh that began before
            // it arrived, and then for its own.
            let fresh = timeout(2 * self.refresh_timeout, self.refresh_lists(name));
            list_refresh = fresh.await.ok().flatten();
            listing = self.listing(name);
        }
        (listing != NameListing::Model).then(|| RequestedName {
            names: Arc::clone(self),
            name: name.to_owned(),
            listing,
            list_refresh,
        })
    }

    fn listing(&self, name: &str) -> NameListing {
        let selection = self.fleet.snapshot().select(Some(name));
        selection.map_or(NameListing::Unlisted, |selection| selection.listing)
    }

    /// Returns true if an engine has accepted the unlisted name, and the name still selects an
    /// engine. It may select none once the fetched list that identified the engine has expired.
    fn is_accepted_unlisted(&self, name: &str) -> bool {
        matches!(self.finding(name), Some(Finding::AcceptedUnlisted { .. }))
            && self.fleet.snapshot().select(Some(name)).is_ok()
    }

    fn finding(&self, name: &str) -> Option<Finding> {
        self.findings.get(name).filter(|finding| match finding {
            Finding::AcceptedUnlisted { at } | Finding::OnlyWhereListed { at } => {
                at.elapsed() < RECHECK_TIME
            }
            Finding::OnDemand => true,
        })
    }

    /// Returns a refresh of the model lists that began after this call; `None` if the name is
    /// listed by now, or the rate limit is reached.
    async fn refresh_lists(&self, name: &str) -> Option<Arc<ListRefresh>> {
        let called_at = Instant::now();
        let mut log = self.refreshes.lock().await;
        if log.last.as_ref().is_some_and(|last| last.began > called_at) {
            return log.last.clone();
        }
        let began = Instant::now();
        let mut engines = self.fleet.all();
        engines.retain(|engine| is_usable(engine));
        let is_needed = !engines.is_empty() && self.listing(name) == NameListing::Unlisted;
        if !is_needed || !log.admit(began, engines.len()) {
            return None;
        }
        let mut calls = Vec::new();
        for engine in engines {
            calls.push(self.read_list(engine));
        }
        let mut answers = stream::iter(calls).buffer_unordered(CALLS_PER_REFRESH);
        let mut lists = HashMap::new();
        while let Ok(Some(answer)) = timeout_at(began + self.refresh_timeout, answers.next()).await
        {
            let has_name = answer.as_ref().is_some_and(|(_, served)| {
                let mut names = served.names.iter().chain(&served.adapters);
                names.any(|listed| listed == name)
            });
            lists.extend(answer);
            if has_name {
                // The refresh is incomplete, so requests for other names must not share it.
                self.fleet.record_lists(lists);
                return None;
            }
        }
        let answered = lists.keys().cloned().collect();
        self.fleet.record_lists(lists);
        log.last = Some(Arc::new(ListRefresh { began, answered }));
        log.last.clone()
    }

    /// Fetches an engine's model list, and returns it with the engine's `host:port`. Ignores
    /// errors, because a kvindex node also polls the engine and reports them.
    async fn read_list(&self, engine: Arc<Engine>) -> Option<(String, ServedModels)> {
        let asked = engine.next_reading().await;
        let list = self.fleet.reader.list_models(asked).await.ok()?;
        let known = engine.model.served.as_ref();
        let base_names = known.map_or(&[][..], |served| served.names.as_slice());
        Some((engine.address.authority.clone(), list.served(base_names)))
    }
}

impl RequestedName {
    /// Returns true if the request may be routed to engines that do not list the adapter.
    pub(super) fn is_on_demand(&self) -> bool {
        self.names.finding(&self.name) == Some(Finding::OnDemand)
    }

    /// Updates the name's finding from the status that `engine` returned.
    pub(super) fn record_status(self, engine: &Arc<Engine>, status: StatusCode) {
        if status.is_success() {
            self.record_acceptance(engine);
        } else if status == StatusCode::NOT_FOUND
            && self.is_on_demand()
            && !engine.model.has_adapter(&self.name)
        {
            self.record(Finding::OnlyWhereListed { at: Instant::now() });
            tracing::warn!(
                adapter = self.name,
                engine = engine.address.authority,
                "an engine did not load an adapter on demand; using only the engines that list it"
            );
        }
    }

    /// Returns true if no engine lists the name.
    pub(super) fn is_unlisted(&self) -> bool {
        self.listing == NameListing::Unlisted
    }

    fn record(&self, finding: Finding) {
        self.names.findings.insert(self.name.clone(), finding);
    }

    fn record_acceptance(self, engine: &Arc<Engine>) {
        let at = Instant::now();
        match (self.listing, self.names.finding(&self.name)) {
            (NameListing::Unlisted, None) => {
                self.record(Finding::AcceptedUnlisted { at });
                let list_refresh = self.list_refresh.as_ref();
                let has_lacked_it = list_refresh.is_some_and(|list_refresh| {
                    list_refresh.answered.contains(&engine.address.authority)
                });
                if has_lacked_it
                    && engine.model.kind == EngineKind::Vllm
                    && let Ok(permit) = Arc::clone(&self.names.checks).try_acquire_owned()
                {
                    let engine = Arc::clone(engine);
                    tokio::spawn(async move {
                        self.confirm_loading(&engine).await;
                        drop(permit);
                    });
                }
            }
            (NameListing::Adapter, None | Some(Finding::AcceptedUnlisted { .. }))
                if self.has_loaders() =>
            {
                if let Ok(permit) = Arc::clone(&self.names.checks).try_acquire_owned() {
                    self.record(Finding::OnlyWhereListed { at });
                    tokio::spawn(async move {
                        self.run_trial().await;
                        drop(permit);
                    });
                }
            }
            _ => {}
        }
    }

    fn has_loaders(&self) -> bool {
        let selection = self.names.fleet.snapshot().select(Some(&self.name));
        selection.is_ok_and(|selection| selection.with_loaders.is_some())
    }

    /// Returns a random engine that could load the adapter, and is known not to list it.
    fn engine_for_trial(&self) -> Option<Arc<Engine>> {
        let selection = self.names.fleet.snapshot().select(Some(&self.name)).ok()?;
        let numbered = selection.with_loaders.as_ref()?.engines.iter();
        let mut engines: Vec<_> = numbered.map(|numbered| &numbered.engine).collect();
        engines.retain(|engine| {
            let model = &engine.model;
            is_usable(engine) && model.served.is_some() && !model.has_adapter(&self.name)
        });
        fastrand::choice(engines).cloned()
    }

    /// Tests whether an engine that lacks the adapter loads it on demand, without risking a user's
    /// request.
    async fn run_trial(&self) {
        sleep(TRIAL_DELAY).await;
        if self.is_on_demand() {
            return;
        }
        let Some(engine) = self.engine_for_trial() else {
            return;
        };
        if self.tokenize(&engine, CONTROL_NAME).await == Some(StatusCode::NOT_FOUND)
            && self.tokenize(&engine, &self.name).await == Some(StatusCode::OK)
        {
            self.confirm_loading(&engine).await;
        }
    }

    /// Calls `/tokenize` without a credential, and returns the status. The call makes vLLM look for
    /// the adapter without running inference.
    async fn tokenize(&self, engine: &Engine, model: &str) -> Option<StatusCode> {
        let body = json!({"model": model, "prompt": "a"}).to_string();
        let call = EngineCall::post("/tokenize", body);
        let sent = self.names.fleet.http.send(&engine.address, call);
        let response = timeout(TRIAL_TIMEOUT, sent).await.ok()?.ok()?;
        Some(response.status())
    }

    /// Marks the adapter as loaded on demand if `engine` soon lists it. The engine must have
    /// accepted the adapter while lacking it.
    async fn confirm_loading(&self, engine: &Engine) {
        for _ in 0..LISTING_LOOKS {
            if self.is_listed_at(&engine.address.authority) {
                self.record(Finding::OnDemand);
                tracing::info!(
                    adapter = self.name,
                    "an engine loaded an adapter on demand; using all engines of its model"
                );
                return;
            }
            sleep(LISTING_INTERVAL).await;
        }
    }

    fn is_listed_at(&self, address: &str) -> bool {
        let fleet = self.names.fleet.snapshot();
        let mut ranks = fleet.ranks_at(address);
        ranks.any(|rank| rank.engine.model.has_adapter(&self.name))
    }
}

/// Returns false if the engine is excluded from routing, and may not respond.
fn is_usable(engine: &Engine) -> bool {
    let is_working = matches!(
        engine.state.condition(),
        Condition::Ready | Condition::HalfOpen
    );
    is_working && !engine.is_withdrawn()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flood_of_names_causes_a_bounded_number_of_readings() {
        for (engines, expected) in [(4, 60 + 3), (1000, 6 + 3)] {
            let start = Instant::now();
            let mut log = RefreshLog {
                paid_at: start,
                last: None,
            };
            let arrivals = (0..=60_000).map(|ms| start + Duration::from_millis(ms));
            let refreshes = arrivals.filter(|now| log.admit(*now, engines)).count();
            assert_eq!(refreshes, expected, "{engines} engines");
        }
    }
}
