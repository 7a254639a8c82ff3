use std::time::{Duration, Instant};

use super::*;
use crate::top::page::MetricsPage;
use crate::top::sampler::MissingData;

fn stream(generation: u64, applied_seq: Option<u64>) -> v1::WorkerStream {
    let trust = v1::Trust {
        state: TrustState::Live.into(),
        generation,
        applied_seq,
        lag_ms: 3,
        ..v1::Trust::default()
    };
    v1::WorkerStream {
        trust: Some(trust),
        blocks: 100,
        ..v1::WorkerStream::default()
    }
}

fn shard(applied: Option<u64>) -> v1::ShardState {
    let member = |node_id| v1::ShardMember {
        node_id,
        voter: node_id < 3,
        matched: None,
    };
    let members = vec![member(1), member(2), member(3)];
    v1::ShardState {
        role: v1::ShardRole::Leader.into(),
        leader: 1,
        applied,
        members,
        ..v1::ShardState::default()
    }
}

fn sample(at: Instant, streams: &[(&str, u64, Option<u64>)], applied: Option<u64>) -> Sample {
    let worker = |(id, generation, seq): &(&str, u64, Option<u64>)| v1::Worker {
        worker_id: (*id).into(),
        streams: vec![stream(*generation, *seq)],
        ..v1::Worker::default()
    };
    let cluster = v1::ClusterStatusResponse {
        cluster_id: "c".into(),
        node_id: 1,
        shards: vec![shard(applied)],
        ..v1::ClusterStatusResponse::default()
    };
    let page = "process_cpu_seconds_total 1.0\n";
    let workers = streams.iter().map(worker).collect();
    Sample {
        traffic: Ok(v1::TrafficResponse::default()),
        schedule: Vec::new(),
        at,
        workers,
        awaited_workers: Vec::new(),
        cluster: Ok(cluster),
        page: Ok(MetricsPage::parse(page)),
        hot: None,
    }
}

#[test]
fn rates_cover_the_time_between_two_samples() {
    let start = Instant::now();
    let before = sample(
        start,
        &[("a", 1, None), ("b", 1, Some(9)), ("c", 1, Some(9))],
        Some(100),
    );
    let streams = [
        ("a", 1, Some(3)),
        ("b", 2, Some(11)),
        ("c", 1, Some(9)),
        ("d", 1, Some(5)),
    ];
    let mut now = sample(start + Duration::from_secs(2), &streams, Some(150));
    now.page = Ok(MetricsPage::parse("process_cpu_seconds_total 1.5\n"));
    let board = Dashboard::new("http://n", &now, Some(&before));
    let rates: Vec<Option<f64>> = board.workers.iter().map(|row| row.batches_per_s).collect();
    // Four new batches; a restarted engine; no new batch; a new worker.
    assert_eq!(rates, [Some(2.0), None, Some(0.0), None]);
    assert_eq!(board.shards[0].entries_per_s, Some(25.0));
    assert_eq!((board.shards[0].voters, board.shards[0].members), (2, 3));
    let node = &board.node;
    assert_eq!(
        (node.workers, node.live, node.blocks, node.leads),
        (4, 4, 400, 1)
    );
    assert_eq!(
        (node.batches_per_s, node.queries_per_s, node.cpu_percent),
        (Some(2.0), None, Some(25.0))
    );
    assert_eq!(board.notes.len(), 0);
}

#[test]
fn first_sample_has_no_rates() {
    let board = Dashboard::new(
        "http://n",
        &sample(Instant::now(), &[("a", 1, Some(3))], Some(1)),
        None,
    );
    assert_eq!(
        (board.workers[0].batches_per_s, board.node.batches_per_s),
        (None, None)
    );
    assert_eq!(
        (board.shards[0].entries_per_s, board.node.queries_per_s),
        (None, None)
    );
}

#[test]
fn missing_data_is_noted_and_the_rest_is_shown() {
    let mut now = sample(Instant::now(), &[("a", 1, Some(3))], Some(1));
    now.cluster = Err(MissingData::Cluster("no right".into()));
    now.page = Err(MissingData::Metrics("timeout".into()));
    now.workers.push(v1::Worker {
        worker_id: "silent".into(),
        ..v1::Worker::default()
    });
    let board = Dashboard::new("http://n", &now, Some(&now.clone()));
    assert_eq!(board.notes, ["no right", "no metrics: timeout"]);
    assert_eq!(
        (
            board.shards.len(),
            board.node.cluster_id.clone(),
            board.node.bytes
        ),
        (0, None, None)
    );
    assert_eq!(
        (board.node.workers, board.node.streams, board.workers.len()),
        (2, 1, 2)
    );
    assert_eq!(
        (board.workers[1].dp_rank, board.workers[1].trust),
        (None, TrustState::Unspecified)
    );
}

#[test]
fn hot_prefixes_and_query_rate_come_from_the_node() {
    let mut now = sample(Instant::now(), &[], None);
    let prefix = v1::HotPrefix {
        model: "llama".into(),
        sequence_hash: 0xab,
        blocks: 3,
        tokens: 48,
        per_s: 7.5,
        share: 0.25,
        held_by: Some(2),
        ..v1::HotPrefix::default()
    };
    now.hot = Some(v1::HotPrefixesResponse {
        prefixes: vec![prefix],
        queries_per_s: 30.0,
        duplication: None,
    });
    let board = Dashboard::new("http://n", &now, None);
    assert_eq!(board.node.queries_per_s, Some(30.0));
    let hot = &board.hot[0];
    assert_eq!(
        (hot.sequence_hash.as_str(), hot.blocks, hot.held_by),
        ("00000000000000ab", 3, Some(2))
    );
}

#[test]
fn incomplete_figures_are_noted() {
    let mut now = sample(Instant::now(), &[], None);
    now.traffic = Ok(v1::TrafficResponse {
        missing_nodes: vec![2, 3],
        ..v1::TrafficResponse::default()
    });
    let notes = Dashboard::new("http://n", &now, None).notes;
    assert_eq!(
        notes,
        ["the figures lack the requests of silent nodes: 2, 3"]
    );
    now.traffic = Err(MissingData::Traffic("timeout".into()));
    assert_eq!(
        Dashboard::new("http://n", &now, None).notes,
        ["no figures of requests: timeout"]
    );
}
