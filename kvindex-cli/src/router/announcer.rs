//! Prints which engines of `kvindex router HOST:PORT...` are ready, and how they would benefit from
//! their missing flags.
//!
//! An engine is announced once it has reported its settings, and again if it restarts with
//! different ones. Identically configured engines are grouped, and each flag is explained once, so
//! a hundred engines do not flood the terminal.

use kvindex_client::{Client, v1};
use kvindex_core::EngineKind;
use kvindex_engines::{EngineFlag, EventAdvice};
use kvindex_gateway::Fleet;
use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::sync::Arc;
use std::time::Duration;
use tracing_appender::non_blocking::NonBlocking;

use crate::awaited::names;
use crate::{engine_flags, hidden_engines, printable};

/// Interval between polls of the worker list. Engines that become ready in the same interval are
/// announced together.
const INTERVAL: Duration = Duration::from_secs(2);

/// The facts about an engine that are announced.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct EngineSetup {
    model: String,
    engine: v1::EngineKind,
    version: Option<String>,
    has_events: bool,
    event_advice: EventAdvice,
    missing_flags: BTreeSet<EngineFlag>,
    /// The problems that no flag corrects, each with its remedy.
    other_problems: Vec<String>,
}

impl EngineSetup {
    fn from_worker(worker: &v1::Worker) -> Self {
        let kind = engine_flags::engine_kind(worker.engine());
        let mut missing_flags = BTreeSet::new();
        let mut other_problems = Vec::new();
        for problem in &worker.problems {
            if let Some(flag) = EngineFlag::named(&problem.flag, kind) {
                missing_flags.insert(flag);
            } else {
                let text = format!("{}: {}", problem.message, problem.remedy);
                other_problems.push(printable::name(&text).into_owned());
            }
        }
        Self {
            model: worker.model.clone(),
            engine: worker.engine(),
            version: worker.engine_version.clone(),
            has_events: !worker.without_events,
            event_advice: engine_flags::event_advice(worker),
            missing_flags,
            other_problems,
        }
    }

    /// Returns a text such as `Qwen/Qwen3-8B on vllm 0.35.0, without KV events`.
    fn summary(&self) -> String {
        let mut summary = printable::name(&self.model).into_owned();
        if self.engine == v1::EngineKind::Other {
            summary += " on an OpenAI-compatible server";
        } else if let Some(version) = &self.version {
            summary += &format!(" on {} {}", self.engine.name(), printable::name(version));
        }
        if !self.has_events {
            summary += ", without KV events";
        }
        summary
    }
}

/// Announces changes to the engines, and tracks what it has already printed.
#[derive(Debug, Default)]
pub(super) struct Announcer {
    /// The workers that were not ready at the last poll.
    awaited: Vec<String>,
    announced: BTreeMap<String, EngineSetup>,
    explained: BTreeSet<(v1::EngineKind, EventAdvice, EngineFlag)>,
}

impl Announcer {
    /// Polls the node's workers and prints any changes. Never returns.
    pub(super) async fn run(mut self, client: Client, fleet: Arc<Fleet>, stdout: NonBlocking) {
        loop {
            tokio::time::sleep(INTERVAL).await;
            // Ignore the error, because the router already logs when the node does not respond.
            let Ok(listed) = client.list_workers(v1::ListWorkersRequest::default()).await else {
                continue;
            };
            let mut newcomers: Vec<&v1::Worker> = listed.workers.iter().collect();
            newcomers.retain(|worker| {
                worker.described && !self.announced.contains_key(&worker.worker_id)
            });
            let mut news = self.news(&listed);
            if let Some(warning) = hidden_engines::check_names(&newcomers).await {
                news.push(format!("Warning: {warning};\n{}.", hidden_engines::REMEDY));
            } else if !newcomers.is_empty() && self.awaited.is_empty() {
                news.extend(hidden_engines::check_ranks(&listed.workers));
            }
            // Refresh the router's engine list first, so that an engine receives requests as soon
            // as it is announced as ready.
            if !news.is_empty()
                && let Err(error) = fleet.refresh().await
            {
                tracing::debug!(%error, "cannot refresh the list of engines");
            }
            for paragraph in news {
                print(stdout.clone(), &format!("\n{paragraph}"));
            }
        }
    }

    /// Returns the paragraphs about what has changed since the last call.
    fn news(&mut self, listed: &v1::ListWorkersResponse) -> Vec<String> {
        let workers = &listed.workers;
        let ids: BTreeSet<&String> = workers.iter().map(|worker| &worker.worker_id).collect();
        self.announced.retain(|id, _| ids.contains(id));
        let mut groups: BTreeMap<EngineSetup, Vec<&str>> = BTreeMap::new();
        for worker in workers.iter().filter(|worker| worker.described) {
            let id = &worker.worker_id;
            let setup = EngineSetup::from_worker(worker);
            if self.announced.get(id) != Some(&setup) {
                self.announced.insert(id.clone(), setup.clone());
                groups.entry(setup).or_default().push(id);
            }
        }
        let mut paragraphs = Vec::new();
        for (setup, engines) in groups {
            let mut lines = vec![format!("Ready: {} ({})", names(&engines), setup.summary())];
            lines.extend(setup.other_problems.iter().map(|text| format!("  {text}")));
            lines.extend(self.flag_lines(&setup));
            paragraphs.push(lines.join("\n"));
        }
        paragraphs.extend(self.waiting_line(listed));
        paragraphs
    }

    /// Returns a line listing the engines that have never been ready, if that set changed since the
    /// last poll. Once all other engines are ready, the last line of the output thus shows any
    /// mistyped address.
    fn waiting_line(&mut self, listed: &v1::ListWorkersResponse) -> Option<String> {
        let unregistered = listed.awaited_workers.iter();
        let unregistered = unregistered.map(|worker| worker.worker_id.as_str());
        let with_engine = listed.workers.iter();
        let with_engine = with_engine.filter(|worker| worker.address.is_some());
        let with_engine = with_engine.map(|worker| worker.worker_id.as_str());
        let mut awaited: Vec<&str> = unregistered.chain(with_engine).collect();
        awaited.retain(|id| !self.announced.contains_key(*id));
        awaited.sort_unstable();
        awaited.dedup();
        if self.awaited == awaited {
            return None;
        }
        self.awaited = awaited.iter().copied().map(str::to_owned).collect();
        (!awaited.is_empty()).then(|| format!("Waiting for {}", names(&awaited)))
    }

    /// Returns the lines about the missing flags of a group of engines.
    fn flag_lines(&mut self, setup: &EngineSetup) -> Vec<String> {
        if setup.missing_flags.is_empty() {
            return Vec::new();
        }
        let kind = engine_flags::engine_kind(setup.engine);
        let events = setup.event_advice;
        // Reverse the order, because the most beneficial flag sorts last.
        let missing = setup.missing_flags.iter().rev().copied();
        let is_explained = |flag| self.explained.contains(&(setup.engine, events, flag));
        if missing.clone().all(is_explained) {
            let labels: Vec<String> = missing.map(|flag| label(flag, kind)).collect();
            return vec![format!("  would gain from {}", labels.join(", "))];
        }
        let mut lines = vec![
            "\nThe router works with engines as they are. These flags would gain more:".to_owned(),
        ];
        for flag in missing {
            self.explained.insert((setup.engine, events, flag));
            lines.push(format!("  {}\n    {}", label(flag, kind), flag.gain()));
        }
        // Also list the flags whose state the engine never reports, because they may be missing
        // too. The engine must restart anyway, and this avoids a second restart for a forgotten
        // flag.
        for flag in EngineFlag::ALL {
            if flag.is_never_reported(kind) {
                let label = label(flag, kind);
                let gain = flag.gain();
                lines.push(format!(
                    "  {label}, if it is not set; the engine does not report this\n    {gain}"
                ));
            }
        }
        lines.push(format!("\n{}", engine_flags::command_advice(kind, events)));
        lines
    }
}

fn label(flag: EngineFlag, kind: EngineKind) -> String {
    let name = flag.name(kind);
    if flag.is_removal(kind) {
        format!("leaving out {name}")
    } else {
        name.to_owned()
    }
}

/// Prints a line of text. The router keeps running even if its output is closed or full.
pub(super) fn print(mut stdout: NonBlocking, text: &str) {
    // Ignore the result: `stdout` only queues the line, which cannot fail.
    let _ = stdout.write_all(format!("{text}\n").as_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;

    fn worker(id: &str, flags: &[&str]) -> v1::Worker {
        let problem = |flag: &&str| v1::EngineProblem {
            flag: (*flag).to_owned(),
            ..v1::EngineProblem::default()
        };
        v1::Worker {
            worker_id: id.into(),
            model: "m".into(),
            described: true,
            problems: flags.iter().map(problem).collect(),
            ..v1::Worker::default()
        }
    }

    fn listing(workers: &[v1::Worker], awaited: &[&str]) -> v1::ListWorkersResponse {
        let awaited = awaited.iter().map(|id| v1::AwaitedWorker {
            worker_id: (*id).to_owned(),
            reason: "loading".into(),
            ..v1::AwaitedWorker::default()
        });
        v1::ListWorkersResponse {
            workers: workers.to_vec(),
            awaited_workers: awaited.collect(),
            ..v1::ListWorkersResponse::default()
        }
    }

    #[test]
    fn engine_that_never_answers_stays_the_last_line() {
        let mut announcer = Announcer::default();
        let first = announcer.news(&listing(&[], &["a", "typo"]));
        assert_eq!(first, ["Waiting for a, typo"]);
        let later = listing(&[worker("a", &[])], &["typo"]);
        assert_eq!(announcer.news(&later), ["Ready: a (m)", "Waiting for typo"]);
        assert!(announcer.news(&later).is_empty());
    }

    #[test]
    fn every_missing_flag_is_explained_with_its_gain_and_the_command() {
        for engine in [v1::EngineKind::Vllm, v1::EngineKind::Sglang] {
            let kind = engine_flags::engine_kind(engine);
            for flag in EngineFlag::ALL {
                let name = flag.name(kind);
                if name.is_empty() {
                    continue;
                }
                let lacking = v1::Worker {
                    engine: engine.into(),
                    ..worker("a", &[name])
                };
                let text = Announcer::default()
                    .news(&listing(&[lacking], &[]))
                    .concat();
                let explanation = format!("{name}\n    {}", flag.gain());
                assert!(text.contains(&explanation), "{text}");
                assert!(
                    text.ends_with(&engine_flags::command_advice(kind, EventAdvice::BindAll)),
                    "{text}"
                );
            }
        }
    }

    #[test]
    fn local_and_remote_engines_each_get_their_own_command() {
        let workers = ["10.0.0.7:8000", "127.0.0.1:8000"].map(|address| v1::Worker {
            address: Some(address.into()),
            ..worker(address, &["--kv-events-config"])
        });
        let news = Announcer::default().news(&listing(&workers, &[]));
        assert!(news[0].contains("tcp://*:6590"), "{news:?}");
        assert!(news[1].contains("VLLM_HOST_IP=127.0.0.1 "), "{news:?}");
        assert!(news[1].contains("tcp://127.0.0.1:6590"), "{news:?}");
    }

    #[test]
    fn equal_engines_share_their_lines_and_a_flag_is_explained_once() {
        let ids: Vec<String> = (100..200).map(|number| number.to_string()).collect();
        let lacking = |id: &String| worker(id, &["--enable-scale-out"]);
        let workers: Vec<v1::Worker> = ids.iter().map(lacking).collect();
        let mut announcer = Announcer::default();
        let first = announcer.news(&listing(&workers[..98], &["198", "199"]));
        assert!(first[0].starts_with("Ready: 100, 101, 102 and 95 more (m)\n"));
        assert_eq!(first[1..], ["Waiting for 198, 199"]);
        assert_eq!(
            announcer.news(&listing(&workers, &[])),
            ["Ready: 198, 199 (m)\n  would gain from --enable-scale-out"]
        );
        assert!(announcer.news(&listing(&workers, &[])).is_empty());
    }

    #[test]
    fn restarted_engine_is_announced_only_with_other_settings() {
        let before = [worker("a", &["--kv-events-config"])];
        let down = [v1::Worker {
            described: false,
            ..worker("a", &[""])
        }];
        let mut announcer = Announcer::default();
        assert_eq!(announcer.news(&listing(&before, &[])).len(), 1);
        assert!(announcer.news(&listing(&down, &[])).is_empty());
        assert!(announcer.news(&listing(&before, &[])).is_empty());
        assert_eq!(
            announcer.news(&listing(&[worker("a", &[])], &[])),
            ["Ready: a (m)"]
        );
    }

    #[test]
    fn engine_cannot_forge_a_line() {
        let forging = v1::Worker {
            model: "m\nReady".into(),
            engine_version: Some("1\nReady".into()),
            ..worker("a\nReady", &[])
        };
        let text = Announcer::default()
            .news(&listing(&[forging], &[]))
            .concat();
        assert_eq!(text.lines().count(), 1, "{text}");
    }
}
