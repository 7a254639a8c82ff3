//! Finds workers that follow the same publisher. That happens if a new deployment registers its
//! engines under new ids, and nothing removes the old ones.

use kvindex_client::v1;
use kvindex_server::preflight::Finding;
use std::collections::{BTreeMap, BTreeSet};

const REMEDY: &str = "remove the outdated ones with `kvindex unregister WORKER`; if a worker's id is its engine's \
                      address, a new deployment keeps the id";

/// Returns a warning for each event endpoint and topic that several workers share.
pub(super) fn check(workers: &[v1::Worker]) -> Vec<Finding> {
    let mut followers: BTreeMap<_, BTreeSet<&str>> = BTreeMap::new();
    for worker in workers {
        for stream in &worker.streams {
            if let Some(endpoint) = &stream.endpoint {
                // Ranks may share a publisher, because each batch names its rank.
                let source = (endpoint, &stream.topic, stream.dp_rank);
                followers
                    .entry(source)
                    .or_default()
                    .insert(&worker.worker_id);
            }
        }
    }
    let mut findings = Vec::new();
    for ((endpoint, topic, _), ids) in followers {
        if ids.len() > 1 {
            let ids = Vec::from_iter(ids).join(", ");
            let what = format!(
                "workers {ids} share the event endpoint {endpoint} and the topic {topic:?}, so each is credited with \
                 the same blocks"
            );
            findings.push(Finding::warning("streams", what, REMEDY));
        }
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;

    fn worker(id: &str, endpoint: Option<&str>, topic: &str) -> v1::Worker {
        let stream = v1::WorkerStream {
            endpoint: endpoint.map(Into::into),
            topic: topic.into(),
            ..v1::WorkerStream::default()
        };
        v1::Worker {
            worker_id: id.into(),
            streams: vec![stream],
            ..v1::Worker::default()
        }
    }

    #[test]
    fn only_workers_with_equal_endpoint_and_topic_are_named() {
        let findings = check(&[
            worker("old", Some("tcp://a:5557"), "kv"),
            worker("new", Some("tcp://a:5557"), "kv"),
            worker("other-topic", Some("tcp://a:5557"), "other"),
            worker("other-host", Some("tcp://b:5557"), "kv"),
            worker("pushes-1", None, ""),
            worker("pushes-2", None, ""),
        ]);
        assert_eq!(findings.len(), 1);
        assert!(format!("{findings:?}").contains("workers new, old share"));
    }
}
