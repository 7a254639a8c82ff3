//! The calls to a scheduler on another node, and its replies.

use kvindex_proto::v1;
use kvindex_scheduler::RequestId;
use serde_json::json;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use super::fleet::candidates::CandidateList;
use super::messages::*;
use crate::access::Claimant;
use crate::golden::{check_messages, shaped_like};

const ID: RequestId = RequestId(93);
const LEASE: Duration = Duration::from_secs(3);

fn claimant() -> Claimant {
    Claimant {
        token: Some("router".into()),
        address: Ipv4Addr::LOCALHOST.into(),
    }
}

fn request() -> v1::RoutedRequest {
    let step = v1::ReservedStep {
        kind: v1::StepKind::Serve.into(),
        worker_id: "W".into(),
        ..v1::ReservedStep::default()
    };
    v1::RoutedRequest {
        request_id: ID.0,
        model: "M".into(),
        plan: vec![step],
        ..v1::RoutedRequest::default()
    }
}

fn submit(candidates: CandidateSource) -> SchedulerCall {
    let engine = EngineName {
        name: "W".into(),
        dp_rank: 1,
    };
    let terms = RequestTerms {
        tokens: 40,
        previous: Some(PreviousPlacement {
            engine,
            tokens: 32,
            is_latest: true,
        }),
        queue_timeout: Duration::from_secs(30),
        policy: v1::SchedulePolicy::RoundRobin,
        ..RequestTerms::default()
    };
    let prompt = json!({
        "keys": {"tokens": 40, "block_size": 16, "form": {"Sequence": [7, 8]}},
        "is_indexed": true,
        "pool": {"roles": ["Prefill"], "start": "FirstToken", "ranges": [0..16]},
    });
    SchedulerCall::Submit(Box::new(SubmittedRequest {
        id: ID,
        client: ClientKey::new(Some("router"), 7),
        claimant: claimant(),
        terms,
        candidates,
        excluded: vec![1],
        prompt: Some(shaped_like(&prompt)),
        reservation: request(),
        lease: LEASE,
    }))
}

#[test]
fn scheduler_calls_version_1() {
    let list = CandidateList::new(&[v1::CandidateSet {
        names: vec!["V".into(), "W".into()],
        ..v1::CandidateSet::default()
    }]);
    let id = list.id();
    let poll = DecisionPoll {
        client: ClientKey::new(Some("router"), 7),
        list_id: 4211,
        acknowledged: 1,
        left: vec![ID],
    };
    let report = Report {
        id: ID,
        state: v1::RequestState::Prefilled,
        placement: Some(NamedPlacement {
            steps: request().plan,
            cached_tokens: 16,
        }),
        tokens: 40,
        sequences: 1,
        output_tokens: 2,
        conversation: Some(5),
        lease: LEASE,
        ttft: Some(Duration::from_millis(30)),
        per_token: Some(Duration::from_millis(10)),
        cached_tokens: Some(16),
    };
    let calls = [
        submit(CandidateSource::Workers),
        submit(CandidateSource::Listed(list.clone())),
        submit(CandidateSource::ToKeep {
            id,
            list: Arc::new(list),
        }),
        submit(CandidateSource::Kept(id)),
        SchedulerCall::Poll(poll),
        SchedulerCall::Report {
            claimant: claimant(),
            reports: vec![report],
        },
        SchedulerCall::Status,
    ];
    check_messages("scheduler-calls-v1.bin", &calls);
}

#[test]
fn scheduler_replies_version_1() {
    let response = v1::ScheduleResponse {
        reservation: Some(request()),
        ..v1::ScheduleResponse::default()
    };
    let decision = v1::WaitDecision {
        number: 2,
        request_id: ID.0,
        response: Some(response.clone()),
    };
    let status = v1::ModelSchedule {
        model: "M".into(),
        ..v1::ModelSchedule::default()
    };
    let replies = [
        SchedulerReply::Decided(response.clone().into()),
        SchedulerReply::Waiting(response.into()),
        SchedulerReply::BadCandidates(CandidateError::NoSuchPosition {
            position: 2,
            names: 2,
        }),
        SchedulerReply::NoEngine,
        SchedulerReply::Settled,
        SchedulerReply::Decisions(PolledDecisions {
            decisions: vec![decision],
            has_repeats: true,
        }),
        SchedulerReply::Lost,
        SchedulerReply::Unreached,
        SchedulerReply::Done,
        SchedulerReply::TooManyReports(3),
        SchedulerReply::Status(status.into()),
    ];
    check_messages("scheduler-replies-v1.bin", &replies);
}
