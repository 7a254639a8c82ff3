//! Tells the user of `kvindex router HOST:PORT...` which engines are ready, and what their missing flags would gain.
//!
//! An engine is announced when it has described itself, and again when it restarts with other settings. Equal engines
//! share their lines, and each flag is explained once, so a hundred engines do not fill the terminal.

use kvindex_client::{Client, v1};
use kvindex_core::EngineKind;
use kvindex_engines::EngineFlag;
use kvindex_gateway::Fleet;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use crate::{engine_flags, output, printable};

/// Time between two looks at the workers. Engines that become ready within it share their lines.
const INTERVAL: Duration = Duration::from_secs(2);
/// Maximum number of engines that one line names.
const MAX_NAMED: usize = 3;

/// The facts about an engine that are announced.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct EngineSetup {
    model: String,
    engine: v1::EngineKind,
    version: Option<String>,
    has_events: bool,
    missing_flags: BTreeSet<EngineFlag>,
    /// The problems that no flag corrects, each with its remedy.
    other_problems: Vec<String>,
}

impl EngineSetup {
    fn of(worker: &v1::Worker) -> Self {
        let kind = engine_flags::kind_of(worker.engine());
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
            missing_flags,
            other_problems,
        }
    }

    /// Returns a text such as `Qwen/Qwen3-8B on vllm 0.35.0, without KV events`.
    fn summary(&self) -> String {
        let mut summary = printable::name(&self.model).into_owned();
        if let Some(version) = &self.version {
            summary += &format!(" on {} {}", self.engine.name(), printable::name(version));
        }
        if !self.has_events {
            summary += ", without KV events";
        }
        summary
    }
}

/// Remembers what has been printed.
#[derive(Debug, Default)]
pub(super) struct Announcer {
    /// The listed workers that have not been announced yet.
    awaited: BTreeSet<String>,
    has_named_awaited: bool,
    announced: BTreeMap<String, EngineSetup>,
    explained: BTreeSet<(v1::EngineKind, EngineFlag)>,
}

impl Announcer {
    /// Creates an announcer that expects the workers with these ids.
    pub(super) fn new(listed: Vec<String>) -> Self {
        Self {
            awaited: listed.into_iter().collect(),
            ..Self::default()
        }
    }

    /// Prints the news of a node's workers. Never returns.
    pub(super) async fn run(mut self, client: Client, fleet: Arc<Fleet>) {
        loop {
            tokio::time::sleep(INTERVAL).await;
            // The router logs it if the node does not answer.
            let Ok(listed) = client.list_workers(v1::ListWorkersRequest::default()).await else {
                continue;
            };
            let news = self.news(&listed.workers);
            // An engine that is called ready must get requests from then on.
            if !news.is_empty()
                && let Err(error) = fleet.refresh().await
            {
                tracing::debug!(%error, "cannot refresh the list of engines");
            }
            for paragraph in news {
                print(&format!("\n{paragraph}"));
            }
        }
    }

    /// Returns the paragraphs about what has changed since the last call.
    fn news(&mut self, workers: &[v1::Worker]) -> Vec<String> {
        let ids: BTreeSet<&String> = workers.iter().map(|worker| &worker.worker_id).collect();
        self.announced.retain(|id, _| ids.contains(id));
        let mut groups: BTreeMap<EngineSetup, Vec<&str>> = BTreeMap::new();
        for worker in workers.iter().filter(|worker| worker.described) {
            let id = &worker.worker_id;
            let setup = EngineSetup::of(worker);
            self.awaited.remove(id);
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
        if !self.has_named_awaited && !self.awaited.is_empty() {
            self.has_named_awaited = true;
            let awaited: Vec<&str> = self.awaited.iter().map(String::as_str).collect();
            paragraphs.push(format!("Waiting for {}", names(&awaited)));
        }
        paragraphs
    }

    /// Returns the lines about the missing flags of a group of engines.
    fn flag_lines(&mut self, setup: &EngineSetup) -> Vec<String> {
        if setup.missing_flags.is_empty() {
            return Vec::new();
        }
        let kind = engine_flags::kind_of(setup.engine);
        // The last flag gains the most.
        let missing = setup.missing_flags.iter().rev().copied();
        let is_explained = |flag| self.explained.contains(&(setup.engine, flag));
        if missing.clone().all(is_explained) {
            let labels: Vec<String> = missing.map(|flag| label(flag, kind)).collect();
            return vec![format!("  would gain from {}", labels.join(", "))];
        }
        let mut lines = vec![
            "\nThe router works with engines as they are. These flags would gain more:".to_owned(),
        ];
        for flag in missing {
            self.explained.insert((setup.engine, flag));
            lines.push(format!("  {}\n    {}", label(flag, kind), flag.gain()));
        }
        // The engines must restart anyway, and a second restart for a forgotten flag is what this advice avoids.
        for flag in EngineFlag::ALL {
            if flag.is_never_told(kind) {
                let label = label(flag, kind);
                let gain = flag.gain();
                lines.push(format!(
                    "  {label}, if it is not set; the engine does not tell\n    {gain}"
                ));
            }
        }
        lines.push(format!("\n{}", engine_flags::command_advice(kind)));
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

/// Returns the first few ids, and the number of the others.
fn names(ids: &[&str]) -> String {
    let named: Vec<_> = ids
        .iter()
        .take(MAX_NAMED)
        .map(|id| printable::name(id))
        .collect();
    let named = named.join(", ");
    match ids.len().saturating_sub(MAX_NAMED) {
        0 => named,
        others => format!("{named} and {others} more"),
    }
}

/// Prints a text. The router goes on if its output is closed.
pub(super) fn print(text: &str) {
    if let Err(error) = output::line(text) {
        tracing::debug!(%error, "cannot write to standard output");
    }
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

    #[test]
    fn every_missing_flag_is_explained_with_its_gain_and_the_command() {
        for engine in [v1::EngineKind::Vllm, v1::EngineKind::Sglang] {
            let kind = engine_flags::kind_of(engine);
            for flag in EngineFlag::ALL {
                let name = flag.name(kind);
                if name.is_empty() {
                    continue;
                }
                let lacking = v1::Worker {
                    engine: engine.into(),
                    ..worker("a", &[name])
                };
                let text = Announcer::default().news(&[lacking]).concat();
                let explanation = format!("{name}\n    {}", flag.gain());
                assert!(text.contains(&explanation), "{text}");
                assert!(
                    text.ends_with(&engine_flags::command_advice(kind)),
                    "{text}"
                );
            }
        }
    }

    #[test]
    fn equal_engines_share_their_lines_and_a_flag_is_explained_once() {
        let ids: Vec<String> = (100..200).map(|number| number.to_string()).collect();
        let lacking = |id: &String| worker(id, &["--enable-scale-out"]);
        let workers: Vec<v1::Worker> = ids.iter().map(lacking).collect();
        let mut announcer = Announcer::new(ids);
        let first = announcer.news(&workers[..98]);
        assert!(first[0].starts_with("Ready: 100, 101, 102 and 95 more (m)\n"));
        assert_eq!(first[1..], ["Waiting for 198, 199"]);
        assert_eq!(
            announcer.news(&workers),
            ["Ready: 198, 199 (m)\n  would gain from --enable-scale-out"]
        );
        assert!(announcer.news(&workers).is_empty());
    }

    #[test]
    fn restarted_engine_is_announced_only_with_other_settings() {
        let before = [worker("a", &["--kv-events-config"])];
        let down = [v1::Worker {
            described: false,
            ..worker("a", &[""])
        }];
        let mut announcer = Announcer::default();
        assert_eq!(announcer.news(&before).len(), 1);
        assert!(announcer.news(&down).is_empty());
        assert!(announcer.news(&before).is_empty());
        assert_eq!(announcer.news(&[worker("a", &[])]), ["Ready: a (m)"]);
    }

    #[test]
    fn engine_cannot_forge_a_line() {
        let forging = v1::Worker {
            model: "m\nReady".into(),
            engine_version: Some("1\nReady".into()),
            ..worker("a\nReady", &[])
        };
        let text = Announcer::default().news(&[forging]).concat();
        assert_eq!(text.lines().count(), 1, "{text}");
    }
}
