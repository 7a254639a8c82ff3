//! Checks that the engines given to `kvindex bench` can be used with round-robin routing, and reads
//! their rank counts, cache sizes and context limits.

use anyhow::Context;
use kvindex_client::v1;
use kvindex_core::internal::EngineRole;
use kvindex_demo::comparison::FleetSize;
use kvindex_engines::EngineAddress;

use crate::{failure, printable};

#[derive(Debug)]
pub(super) struct BenchedEngines {
    pub(super) addresses: Vec<EngineAddress>,
    pub(super) model: String,
    pub(super) size: FleetSize,
    without_events: usize,
}

impl BenchedEngines {
    pub(super) fn from_workers(workers: &[v1::Worker]) -> anyhow::Result<Self> {
        let first = workers.first().context("no engine is listed")?;
        let mut addresses = Vec::new();
        for worker in workers {
            check(worker, first)?;
            addresses.push(EngineAddress {
                authority: worker.address().to_owned(),
                is_https: worker.https,
            });
        }
        let ranks: usize = workers.iter().map(|worker| worker.ranks.len().max(1)).sum();
        if ranks < 2 {
            return Err(failure::usage(
                "routing makes no difference with one engine; list at least two, or try `kvindex demo`",
            ));
        }
        let served = || workers.iter().filter_map(|worker| worker.served.as_ref());
        let cache_tokens = served().map(|served| served.cache_tokens);
        let max_model_lens = served().map(|served| served.max_model_len);
        Ok(Self {
            addresses,
            model: first.model.clone(),
            size: FleetSize {
                ranks: ranks as u32,
                cache_tokens: cache_tokens.filter(|tokens| *tokens > 0).min(),
                max_model_len: max_model_lens.filter(|tokens| *tokens > 0).min(),
            },
            without_events: workers
                .iter()
                .filter(|worker| worker.without_events)
                .count(),
        })
    }

    pub(super) fn description(&self) -> String {
        let model = printable::name(&self.model);
        let mut text = match self.addresses.len() {
            1 => format!("One engine with {} ranks serves {model}", self.size.ranks),
            count => format!("{count} engines serve {model}"),
        };
        if let Some(tokens) = self.size.cache_tokens {
            text += &format!(", with caches of {tokens} tokens");
        }
        text += ".";
        if self.without_events > 0 {
            text += &format!(
                " KV events are off at {} of them, so kvindex knows only what it sends there.",
                self.without_events
            );
        }
        text
    }
}

fn check(worker: &v1::Worker, first: &v1::Worker) -> anyhow::Result<()> {
    let id = printable::name(&worker.worker_id);
    if worker.model != first.model {
        return Err(failure::usage(format!(
            "{} serves {}, but {id} serves {}; list only the engines of one model",
            printable::name(&first.worker_id),
            printable::name(&first.model),
            printable::name(&worker.model)
        )));
    }
    if let role @ ("prefill" | "decode") = EngineRole::from_label(worker.role.as_deref()).name() {
        return Err(failure::usage(format!(
            "{id} is a {role} engine, which round robin cannot use alone; list only engines that serve whole requests"
        )));
    }
    Ok(())
}
