//! Advises the flag with which an engine serves snapshots of its cache.

use kvindex_client::v1;
use kvindex_server::preflight::Finding;

use super::running::lacks_earlier_blocks;
use crate::engine_flags;

pub(super) const SNAPSHOTS_CHECK: &str = "snapshots";

/// Returns the advice for engines that could serve snapshots, and do not. The flag is experimental, so
/// this is a warning only while one of their streams lacks blocks.
pub(super) fn advice(workers: &[v1::Worker]) -> Option<Finding> {
    let endpoint = workers.iter().find_map(advised_endpoint)?;
    let lacking: Vec<_> = workers
        .iter()
        .filter(|worker| advised_endpoint(worker).is_some())
        .collect();
    let what = format!(
        "kvindex gets no snapshots from {} of the SGLang engines; they make matches exact after a late start or a long gap",
        lacking.len()
    );
    let next = format!(
        r#"add "snapshot_endpoint": "{endpoint}" to --kv-events-config, and to the worker if that names its endpoints. The flag is experimental, and Dynamo cannot read the events of such an engine"#
    );
    let streams = lacking.iter().flat_map(|worker| &worker.streams);
    let mut trusts = streams.filter_map(|stream| stream.trust.as_ref());
    if trusts.any(lacks_earlier_blocks) {
        return Some(Finding::warning(SNAPSHOTS_CHECK, what, next));
    }
    Some(Finding::ok(
        SNAPSHOTS_CHECK,
        format!("{what}. To get them, {next}"),
    ))
}

/// Returns the snapshot endpoint to advise; `None` if the worker has one, or its engine cannot.
fn advised_endpoint(worker: &v1::Worker) -> Option<String> {
    let lacks_port =
        |stream: &v1::WorkerStream| stream.endpoint.is_some() && stream.snapshot_endpoint.is_none();
    if !worker.streams.iter().any(lacks_port) {
        return None;
    }
    let kind = engine_flags::engine_kind(worker.engine());
    engine_flags::event_advice(worker).snapshot_endpoint(kind, worker.engine_version.as_deref())
}

#[cfg(test)]
mod tests {
    use kvindex_ingest::TrustReason;
    use kvindex_server::preflight::CheckStatus;

    use super::*;

    fn worker(version: &str, snapshots: Option<&str>, reason: &str) -> v1::Worker {
        let trust = v1::Trust {
            reason: reason.into(),
            ..v1::Trust::default()
        };
        v1::Worker {
            engine: v1::EngineKind::Sglang.into(),
            engine_version: Some(version.into()),
            address: Some("127.0.0.1:30000".into()),
            streams: vec![v1::WorkerStream {
                endpoint: Some("tcp://127.0.0.1:5557".into()),
                snapshot_endpoint: snapshots.map(Into::into),
                trust: Some(trust),
                ..v1::WorkerStream::default()
            }],
            ..v1::Worker::default()
        }
    }

    #[test]
    fn flag_is_advised_to_releases_that_have_it_and_urged_after_a_gap() {
        let gap = TrustReason::Incomplete.as_str();
        assert!(advice(&[worker("1.0.1", None, gap)]).is_none());
        assert!(advice(&[worker("1.0.2", Some("tcp://127.0.0.1:5590"), gap)]).is_none());
        for (reason, verdict) in [("", CheckStatus::Ok), (gap, CheckStatus::Warning)] {
            let finding = advice(&[worker("1.0.2", None, reason)]).unwrap();
            assert_eq!(finding.verdict, verdict);
            let text = format!("{finding:?}");
            for part in ["tcp://127.0.0.1:5590", "experimental", "Dynamo"] {
                assert!(text.contains(part), "{text}");
            }
        }
    }
}
