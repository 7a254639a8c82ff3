//! Tests of the ranks' endpoints: computed ports, and ports that collide.

use super::*;

fn stream(dp_rank: u32, endpoint: &str, replay_endpoint: &str) -> RawStream {
    let topic = String::new();
    RawStream {
        dp_rank,
        endpoint: endpoint.into(),
        replay_endpoint: replay_endpoint.into(),
        topic,
        snapshot_endpoint: String::new(),
    }
}

#[test]
fn ranks_are_spread_over_ports() {
    let sources = from_base_endpoint("tcp://h:5557", "tcp://h:5657", "", "kv", 2).unwrap();
    let second = &sources[1];
    assert_eq!(
        (
            second.dp_rank.0,
            second.endpoint.as_str(),
            second.topic.as_str()
        ),
        (1, "tcp://h:5558", "kv")
    );
    assert_eq!(second.replay_endpoint.as_deref(), Some("tcp://h:5658"));
}

#[test]
fn ranks_are_spread_over_bound_ports() {
    let sources = from_base_endpoint("tcp://*:5557", "tcp://h:5558", "", "", 2).unwrap();
    assert_eq!(
        sources[1].endpoint, "tcp://*:5558",
        "the engine's port 5558 is another machine's"
    );
    assert_eq!(sources[1].replay_endpoint.as_deref(), Some("tcp://h:5559"));
    let one = from_base_endpoint("bind+tcp://127.0.0.1:5557", "", "", "", 2).unwrap();
    assert_eq!(one[1].endpoint, "bind+tcp://127.0.0.1:5558");
}

#[test]
fn adjacent_ports_are_refused_with_two_ranks() {
    let error = from_base_endpoint("tcp://h:5557", "tcp://H:5558", "", "", 2).unwrap_err();
    assert_eq!(error.field, "replay_endpoint");
    for part in [
        "rank 1 would publish on tcp://h:5558, where rank 0 replays",
        "publishing on tcp://h:5557 to tcp://h:5558",
        "replaying on tcp://H:5558 to tcp://H:5559",
        "at least as far apart as there are ranks (2)",
    ] {
        assert!(error.message.contains(part), "{part}: {error}");
    }
    assert!(from_base_endpoint("tcp://h:5557", "tcp://h:5558", "", "", 1).is_ok());
    assert!(from_base_endpoint("tcp://h:5557", "tcp://h:5559", "", "", 2).is_ok());
    // Replay ports below the publishing ones collide as well.
    let below = from_base_endpoint("tcp://h:5558", "tcp://h:5557", "", "", 2).unwrap_err();
    assert!(
        below
            .message
            .contains("rank 0 would publish on tcp://h:5558, where rank 1 replays"),
        "{below}"
    );
    let same = from_base_endpoint("tcp://h:5557", "tcp://h:5557", "", "", 1).unwrap_err();
    assert!(
        same.message
            .contains("rank 0 would publish on tcp://h:5557, where rank 0 replays"),
        "{same}"
    );
}

#[test]
fn errors_name_the_field_and_the_limit() {
    assert_eq!(
        from_base_endpoint("tcp://h", "", "", "", 1)
            .unwrap_err()
            .field,
        "endpoint"
    );
    let bound = from_base_endpoint("tcp://h:1", "tcp://*:2", "", "", 1).unwrap_err();
    assert_eq!(
        (bound.field.as_str(), bound.message.contains("always binds")),
        ("replay_endpoint", true)
    );
    let many = from_base_endpoint("tcp://h:1", "", "", "", MAX_DP_RANKS + 1).unwrap_err();
    assert_eq!(many.field, "data_parallel_size");
    assert!(many.message.contains(&MAX_DP_RANKS.to_string()), "{many}");
    assert_eq!(
        from_base_endpoint("tcp://h:65535", "", "", "", 2)
            .unwrap_err()
            .field,
        "endpoint"
    );
    let high = from_streams(&[stream(MAX_DP_RANKS, "tcp://h:1", "")]).unwrap_err();
    assert!(
        high.message.contains(&(MAX_DP_RANKS - 1).to_string()),
        "{high}"
    );
    let bound = from_streams(&[stream(0, "tcp://h:1", "bind+tcp://127.0.0.1:2")]).unwrap_err();
    assert_eq!(bound.field, "streams[0].replay_endpoint");
    assert_eq!(
        from_streams(&[stream(0, "", "")]).unwrap_err().field,
        "streams[0].endpoint"
    );
}

#[test]
fn listed_streams_must_not_share_ranks_or_ports() {
    let twice =
        from_streams(&[stream(0, "tcp://h:1", ""), stream(0, "tcp://h:2", "")]).unwrap_err();
    assert_eq!(twice.field, "streams[1].dp_rank");
    let shared =
        from_streams(&[stream(0, "tcp://*:1", ""), stream(1, "tcp://*:1", "")]).unwrap_err();
    assert_eq!(shared.field, "streams[1].endpoint");
    assert!(
        shared
            .message
            .contains("streams[0].endpoint (rank 1 publishes, rank 0 publishes"),
        "{shared}"
    );
    let usual = [
        stream(0, "tcp://h:5557", "tcp://h:5558"),
        stream(1, "tcp://h:5558", "tcp://h:5559"),
    ];
    let error = from_streams(&usual).unwrap_err();
    assert_eq!(error.field, "streams[1].endpoint");
    let expected =
        "tcp://h:5558 is also streams[0].replay_endpoint (rank 1 publishes, rank 0 replays there)";
    assert!(
        error.message.starts_with(expected) && error.message.contains("as far apart"),
        "{error}"
    );
    // The same ports on two hosts do not collide.
    let apart = [
        stream(0, "tcp://a:5557", "tcp://a:5558"),
        stream(1, "tcp://b:5558", "tcp://b:5559"),
    ];
    assert_eq!(from_streams(&apart).unwrap().len(), 2);
}

#[test]
fn listed_streams_may_share_a_publisher_that_kvindex_connects_to() {
    let shared = [0, 1].map(|rank| stream(rank, "tcp://h:1", "tcp://h:2"));
    assert_eq!(from_streams(&shared).unwrap().len(), 2);
}

#[test]
fn listed_streams_are_sorted_by_rank_and_keep_their_topic() {
    let topic = "kv".to_owned();
    let sources = from_streams(&[
        RawStream {
            topic: topic.clone(),
            ..stream(3, "tcp://*:1", "tcp://h:9")
        },
        stream(1, "ipc:///kv", ""),
    ])
    .unwrap();
    let shown: Vec<_> = sources
        .iter()
        .map(|s| (s.dp_rank.0, s.endpoint.as_str(), s.topic.as_str()))
        .collect();
    assert_eq!(shown, [(1, "ipc:///kv", ""), (3, "tcp://*:1", "kv")]);
    assert_eq!(
        (
            sources[0].replay_endpoint.as_deref(),
            sources[1].replay_endpoint.as_deref()
        ),
        (None, Some("tcp://h:9"))
    );
}

#[test]
fn each_rank_has_its_own_snapshot_port() {
    let sources = from_base_endpoint("tcp://h:5557", "", "tcp://h:5590", "", 2).unwrap();
    assert_eq!(
        sources[1].snapshot_endpoint.as_deref(),
        Some("tcp://h:5591")
    );
    for taken in ["tcp://h:5558", "tcp://h:6589"] {
        let error = from_base_endpoint("tcp://h:5557", "tcp://h:6590", taken, "", 2).unwrap_err();
        assert_eq!(error.field, "snapshot_endpoint");
    }
}
