//! Handles a request's `model` if it is no name of a base model: an adapter, or a name that no engine has listed.
//!
//! **An unlisted name** may be an adapter that was loaded a moment ago, so the engines' lists are read before the choice.
//! Clients choose the names, so the readings have a rate limit. Above it, a request uses the known lists.
//! A reading reaches the engines of all models and serves all clients, so it has no client's credential.
//!
//! **An adapter that engines load on demand** may go to every vLLM engine of its model. No engine tells whether it does
//! that. The evidence is that an engine lacks the adapter, accepts a call that names it, and then lists it:
//!
//! ```text
//! no engine lists `sql` → a request for it is accepted by A     → A lists `sql` → on demand
//! only A lists `sql`    → B accepts `/tokenize` for it: a trial → B lists `sql` → on demand
//! on demand             → C answers a request with 404          → only the engines that list it
//! ```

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

/// Readings that may follow each other at once, for example while an operator loads several adapters.
const READING_BURST: u32 = 3;
/// Mean time between two readings at least. In a large fleet, it is the time for each engine: 100 calls a second.
const READING_INTERVAL: Duration = Duration::from_secs(1);
const READING_INTERVAL_PER_ENGINE: Duration = Duration::from_millis(10);
/// Least time limit of a reading. A busy engine answers within it, and one that hangs delays a request no longer.
const MIN_READING_TIME: Duration = Duration::from_secs(1);
/// Concurrent calls of a reading, which bounds its connections.
const CALLS_PER_READING: usize = 64;
/// Number of names with a finding. Only a name that an engine has accepted gets one.
const MAX_FINDINGS: usize = 4096;
/// Time after which a negative finding is checked again: the engines may have restarted with other flags.
const RECHECK_TIME: Duration = Duration::from_secs(600);
/// Concurrent checks. Each is a task that mostly sleeps.
const MAX_CHECKS: usize = 64;
/// Time before a trial. An adapter that an operator loads at several engines is in all their lists by then.
const TRIAL_DELAY: Duration = Duration::from_secs(5);
/// Time limit of a call of a trial, in which the engine may download the adapter.
const TRIAL_TIMEOUT: Duration = Duration::from_secs(60);
/// An engine's list is looked at this often for a loaded adapter: 30 s, or several polls of a node.
const LISTING_LOOKS: u32 = 120;
const LISTING_INTERVAL: Duration = Duration::from_millis(250);
/// A name that no engine has. An engine that accepts it accepts any name.
const CONTROL_NAME: &str = "kvindex-no-such-adapter";

/// What this replica has found out about names.
#[derive(Debug)]
pub(super) struct ModelNames {
    fleet: Arc<Fleet>,
    reading_time: Duration,
    /// Locked during a reading, so that concurrent requests share it.
    readings: Mutex<ReadingLog>,
    findings: Cache<String, Finding>,
    checks: Arc<Semaphore>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Finding {
    /// An engine has accepted the name without listing it, as SGLang does with any name. It causes no readings.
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
struct ReadingLog {
    /// The time at which the readings so far are within their rate.
    paid_at: Instant,
    last: Option<Arc<ListReading>>,
}

/// One reading of all engines' lists.
#[derive(Debug)]
struct ListReading {
    began: Instant,
    /// The `host:port` of each engine that has answered.
    answered: HashSet<String>,
}

/// The `model` of one request, which is no name of a base model.
#[derive(Debug, Clone)]
pub(super) struct RequestedName {
    names: Arc<ModelNames>,
    name: String,
    listing: NameListing,
    /// A reading that began after the request had arrived.
    reading: Option<Arc<ListReading>>,
}

impl ReadingLog {
    /// Counts a reading and returns true, unless it would exceed the rate.
    fn admit(&mut self, now: Instant, engines: usize) -> bool {
        let interval = READING_INTERVAL.max(READING_INTERVAL_PER_ENGINE * engines as u32);
        let paid_at = self.paid_at.max(now) + interval;
        let is_admitted = paid_at <= now + interval * READING_BURST;
        if is_admitted {
            self.paid_at = paid_at;
        }
        is_admitted
    }
}

impl ModelNames {
    /// Creates the findings of a replica. `tokenize_timeout` is the operator's patience with the engines' HTTP servers.
    pub(super) fn new(fleet: Arc<Fleet>, tokenize_timeout: Duration) -> Arc<Self> {
        Arc::new(Self {
            fleet,
            reading_time: tokenize_timeout.max(MIN_READING_TIME),
            readings: Mutex::new(ReadingLog {
                paid_at: Instant::now(),
                last: None,
            }),
            findings: Cache::new(MAX_FINDINGS),
            checks: Arc::new(Semaphore::new(MAX_CHECKS)),
        })
    }

    /// Looks up a request's `model`, and reads the engines' lists if none has that name. Returns
    /// `None` for a base model, in O(1).
    pub(super) async fn look_up(self: &Arc<Self>, name: &str) -> Option<RequestedName> {
        let mut listing = self.listing(name);
        let mut reading = None;
        if listing == NameListing::Unlisted
            && !matches!(self.finding(name), Some(Finding::AcceptedUnlisted { .. }))
        {
            // Allow twice the time: the request may first wait for a read of the lists that began before it arrived,
            // and then for its own.
            let fresh = timeout(2 * self.reading_time, self.fresh_reading(name));
            reading = fresh.await.ok().flatten();
            listing = self.listing(name);
        }
        (listing != NameListing::Model).then(|| RequestedName {
            names: Arc::clone(self),
            name: name.to_owned(),
            listing,
            reading,
        })
    }

    fn listing(&self, name: &str) -> NameListing {
        let selection = self.fleet.snapshot().select(Some(name));
        selection.map_or(NameListing::Unlisted, |selection| selection.listing)
    }

    fn finding(&self, name: &str) -> Option<Finding> {
        self.findings.get(name).filter(|finding| match finding {
            Finding::AcceptedUnlisted { at } | Finding::OnlyWhereListed { at } => {
                at.elapsed() < RECHECK_TIME
            }
            Finding::OnDemand => true,
        })
    }

    /// Returns a reading that begins after this call; `None` if the name is listed by now, or the rate allows none.
    async fn fresh_reading(&self, name: &str) -> Option<Arc<ListReading>> {
        let called_at = Instant::now();
        let mut log = self.readings.lock().await;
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
        let mut answers = stream::iter(calls).buffer_unordered(CALLS_PER_READING);
        let mut lists = HashMap::new();
        while let Ok(Some(answer)) = timeout_at(began + self.reading_time, answers.next()).await {
            let has_name = answer.as_ref().is_some_and(|(_, served)| {
                let mut names = served.names.iter().chain(&served.adapters);
                names.any(|listed| listed == name)
            });
            lists.extend(answer);
            if has_name {
                // The reading is incomplete, so requests for other names must not share it.
                self.fleet.record_lists(lists);
                return None;
            }
        }
        let answered = lists.keys().cloned().collect();
        self.fleet.record_lists(lists);
        log.last = Some(Arc::new(ListReading { began, answered }));
        log.last.clone()
    }

    /// Returns an engine's `host:port` and its list. A node reports why an engine lists nothing.
    async fn read_list(&self, engine: Arc<Engine>) -> Option<(String, ServedModels)> {
        let asked = engine.next_reading().await;
        let list = self.fleet.reader.list_models(asked).await.ok()?;
        let known = engine.model.served.as_ref();
        let base_names = known.map_or(&[][..], |served| served.names.as_slice());
        Some((engine.address.authority.clone(), list.served(base_names)))
    }
}

impl RequestedName {
    /// Returns true if engines that do not list the adapter may get the request.
    pub(super) fn is_on_demand(&self) -> bool {
        self.names.finding(&self.name) == Some(Finding::OnDemand)
    }

    /// Learns from the status with which `engine` has answered the request.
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
                let reading = self.reading.as_ref();
                let has_lacked_it = reading
                    .is_some_and(|reading| reading.answered.contains(&engine.address.authority));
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

    /// Returns a random engine that has listed its adapters without this one, and could load it.
    fn engine_for_trial(&self) -> Option<Arc<Engine>> {
        let selection = self.names.fleet.snapshot().select(Some(&self.name)).ok()?;
        let numbered = selection.with_loaders.as_ref()?.engines.iter();
        let mut engines = Vec::from_iter(numbered.map(|numbered| &numbered.engine));
        engines.retain(|engine| {
            let model = &engine.model;
            is_usable(engine) && model.served.is_some() && !model.has_adapter(&self.name)
        });
        fastrand::choice(engines).cloned()
    }

    /// Names the adapter to one engine that lacks it. No user's request depends on the answer.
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

    /// Returns the status of a call that makes vLLM look for an adapter, and compute nothing. It has no credential.
    async fn tokenize(&self, engine: &Engine, model: &str) -> Option<StatusCode> {
        let body = json!({"model": model, "prompt": "a"}).to_string();
        let call = EngineCall::post("/tokenize", body);
        let sent = self.names.fleet.http.send(&engine.address, call);
        let response = timeout(TRIAL_TIMEOUT, sent).await.ok()?.ok()?;
        Some(response.status())
    }

    /// Records that the adapter is loaded on demand if `engine`, which has lacked and accepted it, soon lists it.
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

/// Returns false for an engine that would get no request, and may not answer.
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
            let mut log = ReadingLog {
                paid_at: start,
                last: None,
            };
            let arrivals = (0..=60_000).map(|ms| start + Duration::from_millis(ms));
            let readings = arrivals.filter(|now| log.admit(*now, engines)).count();
            assert_eq!(readings, expected, "{engines} engines");
        }
    }
}
