//! Queries in every form, over both transports: prompts, batches, filters and `explain`.

use kvindex_core::SequenceHash;
use kvindex_core::hash::BlockHasher;
use kvindex_proto::v1;
use kvindex_testkit_node::TestNode;
use kvindex_testkit_node::messages::{BLOCK, blocks, prompt, removed, stored, tokens, worker};
use serde_json::json;

/// Starts a server with two workers: `a` holds three blocks of `tokens(48)`, `b` holds one.
async fn two_workers() -> TestNode {
    let mut server = TestNode::start().await;
    server.register("a").await;
    server.register("b").await;
    server.push("a", 0, vec![stored(3)]).await;
    server.push("b", 0, vec![stored(1)]).await;
    server
}

fn sequence_hashes(token_ids: &[u32]) -> Vec<u64> {
    let mut hasher = BlockHasher::new();
    let mut parent = None;
    let mut hashes = Vec::new();
    for block in token_ids.chunks_exact(BLOCK as usize) {
        let hash = SequenceHash::chain(parent, hasher.local(block, &[]));
        parent = Some(hash);
        hashes.push(hash.0);
    }
    hashes
}

#[tokio::test(flavor = "multi_thread")]
async fn every_prompt_form_gets_the_same_answer() {
    let mut server = two_workers().await;
    let packed: Vec<u8> = tokens(50).iter().flat_map(|t| t.to_le_bytes()).collect();
    let forms = [
        prompt(tokens(50)),
        v1::Prompt {
            token_ids_le: packed.into(),
            ..prompt(Vec::new())
        },
        v1::Prompt {
            sequence_hashes: sequence_hashes(&tokens(50)),
            block_size: BLOCK,
            ..prompt(Vec::new())
        },
        v1::Prompt {
            engine_block_hashes: vec![100, 101, 102],
            block_size: BLOCK,
            ..prompt(Vec::new())
        },
    ];
    for form in forms {
        let answer = server.find(form.clone()).await;
        assert_eq!(blocks(&answer), [("a", 3), ("b", 1)], "{form:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn answer_contains_worker_details_tiers_and_trust() {
    let mut server = TestNode::start().await;
    server
        .register_as(v1::RegisterRequest {
            address: Some("127.0.0.1:1".into()),
            pod: Some(v1::Pod {
                namespace: "ns".into(),
                name: "p".into(),
                uid: "u".into(),
            }),
            service: Some("svc".into()),
            role: Some("prefill".into()),
            pd_group: Some("g1".into()),
            labels: [("zone".to_owned(), "z1".to_owned())].into(),
            ..worker("a")
        })
        .await;
    server.push("a", 0, vec![stored(3)]).await;
    let on_host = v1::PublishEvent {
        medium: "CPU".into(),
        ..stored(2)
    };
    server.push("a", 1, vec![on_host, removed(&[102])]).await;
    let answer = server.find(prompt(tokens(50))).await;
    assert_eq!(answer.prompt_tokens, 50);
    assert!(answer.timing.is_some());
    let found = &answer.workers[0];
    assert_eq!(
        (
            found.matched_blocks,
            found.matched_tokens,
            found.uncached_tokens
        ),
        (2, 32, 18)
    );
    assert_eq!(
        (found.address.as_deref(), found.service.as_deref()),
        (Some("127.0.0.1:1"), Some("svc"))
    );
    assert_eq!(
        (found.role.as_deref(), found.pd_group.as_deref()),
        (Some("prefill"), Some("g1"))
    );
    assert_eq!(found.pod.as_ref().unwrap().uid, "u");
    assert_eq!(
        (found.model.as_str(), found.dp_rank, found.block_size),
        ("llama", 0, BLOCK)
    );
    assert_eq!(found.labels["zone"], "z1");
    let tiers: Vec<_> = found
        .tiers
        .iter()
        .map(|t| (t.tier.as_str(), t.blocks, t.prefix_blocks, t.prefix_tokens))
        .collect();
    assert_eq!(tiers, [("device", 2, 2, 32), ("host", 2, 2, 32)]);
    let trust = found.trust.as_ref().unwrap();
    assert_eq!(trust.state(), v1::TrustState::Live);
    assert_eq!(
        (trust.generation, trust.applied_seq, trust.lag_ms),
        (1, Some(1), 0)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn json_and_grpc_agree() {
    let mut server = two_workers().await;
    let by_grpc = server.find(prompt(tokens(50))).await;
    let question = json!({"prompt": {"model": "llama", "token_ids": tokens(50)}});
    let (status, by_json) = server.post("/v1/match", &question).await;
    assert_eq!(status, 200, "{by_json}");
    assert_eq!(by_json["workers"][0]["trust"]["state"], "live");
    let by_json: v1::MatchResponse = serde_json::from_value(by_json).unwrap();
    assert_eq!(by_json.workers, by_grpc.workers);
}

#[tokio::test(flavor = "multi_thread")]
async fn filters_narrow_the_answer() {
    let mut server = TestNode::start().await;
    for (id, role, group) in [
        ("p1", "prefill", "g1"),
        ("d1", "decode", "g1"),
        ("p2", "prefill", "g2"),
    ] {
        let role = Some(role.to_owned());
        let pd_group = Some(group.to_owned());
        let labels = [("n".to_owned(), id.to_owned())].into();
        let address = Some(format!("{id}.invalid:1"));
        server
            .register_as(v1::RegisterRequest {
                role,
                pd_group,
                labels,
                address,
                ..worker(id)
            })
            .await;
    }
    server.push("p1", 0, vec![stored(1)]).await;
    server.push("p2", 0, vec![stored(3)]).await;
    let base = v1::MatchRequest {
        prompt: Some(prompt(tokens(48))),
        ..v1::MatchRequest::default()
    };
    let text = |text: &str| Some(text.to_owned());
    let cases: Vec<(v1::MatchRequest, &[&str])> = vec![
        (
            v1::MatchRequest {
                candidates: vec!["p1".into()],
                ..base.clone()
            },
            &["p1"],
        ),
        (
            v1::MatchRequest {
                candidates: vec!["p1.invalid:1".into(), "p2".into()],
                ..base.clone()
            },
            &["p2", "p1"],
        ),
        (
            v1::MatchRequest {
                role: text("prefill"),
                ..base.clone()
            },
            &["p2", "p1"],
        ),
        (
            v1::MatchRequest {
                pd_group: text("g1"),
                min_matched_blocks: 1,
                ..base.clone()
            },
            &["p1"],
        ),
        (
            v1::MatchRequest {
                labels: [("n".into(), "p2".into())].into(),
                ..base.clone()
            },
            &["p2"],
        ),
        (
            v1::MatchRequest {
                top_k: Some(1),
                ..base.clone()
            },
            &["p2"],
        ),
        (
            v1::MatchRequest {
                min_matched_blocks: 2,
                ..base.clone()
            },
            &["p2"],
        ),
        (
            v1::MatchRequest {
                tier: text("host"),
                min_matched_blocks: 1,
                ..base.clone()
            },
            &[],
        ),
    ];
    for (request, expected) in cases {
        let answer = server
            .query
            .r#match(request.clone())
            .await
            .unwrap()
            .into_inner();
        let ids: Vec<&str> = answer
            .workers
            .iter()
            .map(|w| w.worker_id.as_str())
            .collect();
        assert_eq!(ids, expected, "{request:?}");
    }
    let rollup = v1::MatchRequest {
        group_rollup: true,
        top_k: Some(1),
        ..base
    };
    let answer = server.query.r#match(rollup).await.unwrap().into_inner();
    assert_eq!(answer.workers.len(), 1);
    let id = |best: &Option<v1::WorkerMatch>| best.as_ref().map(|b| b.worker_id.clone());
    let groups: Vec<_> = answer
        .groups
        .iter()
        .map(|g| (g.pd_group.as_str(), id(&g.prefill), id(&g.decode)))
        .collect();
    assert_eq!(
        groups,
        [("g1", text("p1"), text("d1")), ("g2", text("p2"), None)]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn workers_with_one_system_prompt_share_one_length() {
    let mut server = two_workers().await;
    let crowd: Vec<_> = (0..100).map(|number| format!("c{number:02}")).collect();
    let on_host = |blocks| v1::PublishEvent {
        medium: "CPU".into(),
        ..stored(blocks)
    };
    for id in &crowd {
        server.register(id).await;
        server
            .push(id, 0, vec![stored(1), on_host(1), on_host(2)])
            .await;
    }
    server.register("silent").await;
    let all = v1::MatchRequest::from(prompt(tokens(48))).with_all_details();
    let short = v1::MatchRequest {
        top_k: Some(1),
        lengths: None,
        ..all.clone()
    };
    let all = server.query.r#match(all).await.unwrap().into_inner();
    let mut short = server.query.r#match(short).await.unwrap().into_inner();
    assert_eq!((blocks(&short), all.lengths.len()), (vec![("a", 3)], 0));
    short
        .lengths
        .iter_mut()
        .for_each(|length| length.worker_ids.sort());
    let found = short.lengths.iter().map(|it| {
        (
            it.matched_tokens,
            it.device_tokens,
            it.state().name(),
            it.worker_ids.join(" "),
        )
    });
    let expected = [
        (48, 48, "live", "a".to_owned()),
        (32, 16, "live", crowd.join(" ")),
        (16, 16, "live", "b".to_owned()),
        (0, 0, "pending", "silent".to_owned()),
    ];
    assert_eq!(found.into_iter().collect::<Vec<_>>(), expected);
    assert!(
        short.lengths[1]
            .streams()
            .map(|it| (it.dp_rank, it.generation))
            .eq([(0, 1); 100])
    );
    assert!(prost::Message::encoded_len(&short) * 3 < prost::Message::encoded_len(&all));
    // The addresses are equally long in both forms.
    for length in &mut short.lengths {
        length.addresses.clear();
    }
    assert!(prost::Message::encoded_len(&short) * 5 < prost::Message::encoded_len(&all));
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_batch_query_does_not_fail_the_others() {
    let mut server = two_workers().await;
    let good = v1::MatchRequest {
        prompt: Some(prompt(tokens(16))),
        ..v1::MatchRequest::default()
    };
    let bad = v1::MatchRequest {
        prompt: Some(prompt(Vec::new())),
        ..v1::MatchRequest::default()
    };
    let request = v1::MatchBatchRequest {
        requests: vec![good.clone(), bad, good],
    };
    let answer = server
        .query
        .match_batch(request.clone())
        .await
        .unwrap()
        .into_inner();
    assert_eq!(answer.results.len(), 3);
    assert_eq!(
        blocks(answer.results[2].response.as_ref().unwrap()),
        [("a", 1), ("b", 1)]
    );
    let error = answer.results[1].error.as_ref().unwrap();
    assert_eq!(
        (error.code.as_str(), error.field.as_str()),
        ("invalid_argument", "prompt")
    );
    let (status, by_json) = server
        .post("/v1/match_batch", &serde_json::to_value(&request).unwrap())
        .await;
    assert_eq!(status, 200);
    assert_eq!(by_json["results"][1]["error"]["field"], "prompt");
}

#[tokio::test(flavor = "multi_thread")]
async fn explain_distinguishes_removed_from_never_stored() {
    let mut server = two_workers().await;
    server.push("a", 1, vec![removed(&[101])]).await;
    let request = v1::ExplainRequest {
        prompt: Some(prompt(tokens(48))),
        ..v1::ExplainRequest::default()
    };
    let answer = server
        .query
        .explain(request.clone())
        .await
        .unwrap()
        .into_inner();
    let reasons: Vec<_> = answer
        .workers
        .iter()
        .map(|w| {
            (
                w.matched.as_ref().unwrap().worker_id.as_str(),
                w.reason().name(),
                w.broke_at,
                w.held_beyond,
            )
        })
        .collect();
    assert_eq!(
        reasons,
        [
            ("a", "removed", Some(1), 1),
            ("b", "never_stored", Some(1), 0)
        ]
    );
    let first = &answer.workers[0];
    assert_eq!(
        (first.seq, first.tier.as_deref(), first.prompt_blocks),
        (Some(1), Some("device"), 3)
    );
    assert!(first.at_ms.is_some() && !first.detail.is_empty());
    let (status, by_json) = server
        .post("/v1/explain", &serde_json::to_value(&request).unwrap())
        .await;
    assert_eq!(
        (status, &by_json["workers"][0]["reason"]),
        (200, &json!("removed"))
    );
}
