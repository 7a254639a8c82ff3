//! Checks that an engine which returns after a failure still has its model.
//!
//! An engine may restart at its address with another model, and SGLang and llama.cpp would answer
//! the old name with it. So such an engine stays unreachable until its list of models has been read
//! again: by this process, or by a node if only the nodes have the engine's API key. vLLM refuses
//! the old name, so only a list that contradicts it keeps vLLM out.

use kvindex_client::v1;
use kvindex_engines::{DescribeError, ModelList};
use std::collections::HashMap;
use std::time::{Duration, Instant};
use tokio::time::timeout;

use super::health::Scrape;
use super::{CHECK_TIMEOUT, Engine, Fleet, ProbeKey};

/// Maps each worker's id to the time since a node has read its engine's list.
pub(super) fn list_ages(workers: &[v1::Worker]) -> HashMap<String, Duration> {
    let age = |worker: &v1::Worker| {
        let age_ms = worker.served.as_ref()?.age_ms?;
        Some((worker.worker_id.clone(), Duration::from_millis(age_ms)))
    };
    workers.iter().filter_map(age).collect()
}

impl Fleet {
    /// Records the [`list_ages`] that a node returned for a call made at `asked_at`.
    pub(super) fn record_list_ages(&self, ages: &HashMap<String, Duration>, asked_at: Instant) {
        for engine in self.snapshot().engines() {
            let age = ages.get(&engine.worker);
            if let Some(read_at) = age.and_then(|age| asked_at.checked_sub(*age)) {
                engine.state.health.lock().record_node_list(read_at);
            }
        }
    }

    /// Returns true if an engine that answers again may get requests.
    pub(super) async fn has_kept_model(&self, engine: &Engine, key: &ProbeKey) -> bool {
        if let Ok(list) = self.read_list(engine, key).await {
            return !engine.is_contradicted_by(&list);
        }
        !needs_list(engine) || engine.state.health.lock().has_node_list_since_failure()
    }

    /// Keeps an engine out if it lists another model. It may have restarted between two scrapes.
    pub(super) async fn check_model(&self, engine: &Engine, key: &ProbeKey) {
        if engine.model.served.is_none() {
            return;
        }
        match self.read_list(engine, key).await {
            Ok(list) if engine.is_contradicted_by(&list) => {
                self.record_scrape(engine, Scrape::OtherModel);
            }
            // A proxy or a sidecar answers while the engine behind it restarts.
            Err(DescribeError::Status(_, status))
                if needs_list(engine) && matches!(status.as_u16(), 502..=504) =>
            {
                self.supervisor.record_unreachable(&engine.state);
            }
            _ => {}
        }
    }

    async fn read_list(&self, engine: &Engine, key: &ProbeKey) -> Result<ModelList, DescribeError> {
        let mut asked = engine.next_reading().await;
        asked.headers = key.current_headers().await;
        let list = timeout(CHECK_TIMEOUT, self.reader.list_models(asked)).await;
        list.unwrap_or(Err(DescribeError::Timeout))
    }
}

fn needs_list(engine: &Engine) -> bool {
    engine.model.served.is_some() && !engine.model.checks_names()
}
