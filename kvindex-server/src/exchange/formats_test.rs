//! A node must read the requests and replies of the release before it.

use kvindex_core::{DpRank, WorkerId};
use kvindex_proto::v1;
use kvindex_traffic::TimeStep;
use serde_json::json;
use std::collections::BTreeMap;
use std::time::UNIX_EPOCH;
use strum::VariantNames;

use super::*;
use crate::cluster::peers::messages::{MemberRequest, NodeResponse};
use crate::golden::{check_messages_beside, shaped_like};
use crate::node::{ScrapeOutcome, ScrapeTarget, TargetScrape};
use kvindex_hits::{CheckSums, HitCounts};

fn worker() -> WorkerId {
    WorkerId::new("W").unwrap()
}

fn scrape() -> AgedScrape {
    let target = ScrapeTarget {
        tenant: "T".into(),
        model: "M".into(),
        address: "a:8000".into(),
    };
    AgedScrape {
        scrape: TargetScrape {
            cost: Duration::ZERO,
            id: 6,
            target,
            worker: worker(),
            outcome: ScrapeOutcome::Read(Default::default()),
        },
        age: Duration::from_millis(20),
    }
}

fn traffic_counts() -> TrafficCounts {
    let report = v1::RequestReport {
        result: v1::RequestResult::Served.into(),
        ttft_ms: Some(30.0),
        prompt_tokens: Some(40),
        cached_tokens: Some(16),
        ..v1::RequestReport::default()
    };
    let mut counts = TrafficCounts::default();
    counts.log.add_request(step(), &report);
    counts.engines.entry("W".into()).or_default();
    counts
}

fn step() -> TimeStep {
    TimeStep::at(UNIX_EPOCH + Duration::from_secs(1_000_000))
}

#[test]
fn no_request_has_the_name_of_one_of_the_cluster() {
    for name in ExchangeRequest::VARIANTS {
        assert!(!MemberRequest::VARIANTS.contains(name), "{name}");
    }
}

#[test]
fn requests_version_1() {
    let requests = [
        ExchangeRequest::Report(RouteReport {
            sample: 9,
            worker: worker(),
            dp_rank: DpRank(1),
            state: v1::RequestState::Ended,
            is_unverified: true,
            cached_tokens: Some(16),
            prompt_tokens: Some(40),
            has_usage: true,
            pull_tokens: 8,
        }),
        ExchangeRequest::Hits {
            models: vec![("T".into(), "M".into())],
            window_ms: 60_000,
        },
        ExchangeRequest::Scheduler(Bytes::from_static(b"call")),
        ExchangeRequest::Scrapes { last_id: Some(6) },
        ExchangeRequest::Traffic(TrafficSelection {
            tenants: Some(vec!["T".into()]),
            model: Some("M".into()),
            window: Window::ending_with(step(), 5),
        }),
        ExchangeRequest::SampledChains(shaped_like(&json!({
            "tenant": "T",
            "model": "M",
            "chains": [{
                "source": {"Tokens": {
                    "adapter": "A", "block_size": 16,
                    "scheme": {"salt": true, "items": "WithOffset", "lookahead": 0},
                }},
                "engine_hashes": [1], "local_hashes": [2],
            }, {
                "source": "Caller", "engine_hashes": [1], "local_hashes": [],
            }],
        }))),
        ExchangeRequest::RecentQueries(Window::ending_with(step(), 10)),
    ];
    check_messages_beside::<MemberRequest, _>("member-requests-v1.bin", &requests);
}

#[test]
fn replies_version_1() {
    let timeline = ModelTimeline {
        tenant: "T".into(),
        model: "M".into(),
        timeline: shaped_like(&BTreeMap::from([(1, HitCounts::default())])),
    };
    let replies = [
        ExchangeReply::Done,
        ExchangeReply::Hits(vec![timeline]),
        ExchangeReply::Scheduler(Bytes::from_static(b"reply")),
        ExchangeReply::Scrapes(vec![scrape()]),
        ExchangeReply::Traffic(vec![(TrafficKey::for_model("T", "M"), traffic_counts())]),
        ExchangeReply::RecentQueries(shaped_like(&json!({
            "models": [{
                "key": {"tenant": "T", "model": "M"},
                "matches": [[1, 2]],
                "checks": [(1, CheckSums::default())],
                "last_scheduled_ms": 3,
            }],
            "failed": [
                [{"UnknownModel": {"tenant": "T", "model": "N"}}, {"queries": 5, "since": 1}],
                [{"Invalid": {"tenant": "T", "call": "match"}}, {"queries": 5, "since": 1}],
                [{"FilteredOut": {"tenant": "T", "model": "M"}}, {"queries": 5, "since": 1}],
                [{"OtherBlockSize": {"tenant": "T", "model": "M", "block_size": 16}}, {"queries": 5, "since": 1}],
                [{"Denied": {"token": "K", "tenant": "T"}}, {"queries": 6, "since": 1}],
                ["Unauthenticated", {"queries": 7, "since": 1}],
            ],
        }))),
    ];
    check_messages_beside::<NodeResponse, _>("node-responses-v1.bin", &replies);
}
