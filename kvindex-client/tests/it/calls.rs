//! Every call against a real node.

use kvindex_client::{Answer, CallError, PromptHashes, PromptTokens, v1};
use kvindex_testkit_node::messages::{batch, blocks, stored, tokens, worker};

use crate::node::{self, store};

#[tokio::test(flavor = "multi_thread")]
async fn tokens_and_hashes_find_the_longest_prefix() {
    let (_running, client) = node::start().await;
    store(&client, "a", 1).await;
    store(&client, "b", 3).await;
    let prompt = PromptTokens::new("llama", &tokens(64));
    let answer = client.match_prompt(&prompt).await.known().unwrap();
    assert_eq!(blocks(&answer), [("b", 3), ("a", 1)]);
    assert_eq!(
        (answer.prompt_tokens, answer.workers[0].uncached_tokens),
        (64, 16)
    );
    let by_engine = PromptHashes::engine("llama", 16, vec![100, 101]);
    let answer = client.match_prompt(&by_engine).await.known().unwrap();
    assert_eq!(blocks(&answer), [("b", 2), ("a", 1)]);
    for (prompt, expected) in [
        (
            PromptTokens::new("llama", &tokens(64)).with_cache_salt("s"),
            0,
        ),
        (PromptTokens::new("llama", &tokens(64)).with_lora("l"), 0),
        (
            PromptTokens::new("llama", &tokens(64)).with_item("image", 0, 4),
            0,
        ),
        (
            PromptTokens::new("llama", &tokens(64)).with_block_size(16),
            3,
        ),
    ] {
        let answer = client.match_prompt(&prompt).await.known().unwrap();
        assert_eq!(answer.workers[0].matched_blocks, expected, "{prompt:?}");
    }
    let other_tenant = client
        .match_prompt(&prompt.clone().with_tenant("acme"))
        .await
        .known()
        .unwrap();
    assert!(other_tenant.workers.is_empty());
    let best = v1::MatchRequest {
        top_k: Some(1),
        ..(&prompt).into()
    };
    assert_eq!(
        blocks(&client.match_prompt(best).await.known().unwrap()),
        [("b", 3)]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn each_query_in_a_batch_gets_its_own_answer() {
    let (_running, client) = node::start().await;
    store(&client, "a", 2).await;
    let good = PromptTokens::new("llama", &tokens(32));
    let no_block_size = PromptHashes::engine("llama", 0, vec![100]);
    let answers = client
        .match_batch(vec![
            (&good).into(),
            (&no_block_size).into(),
            (&good).into(),
        ])
        .await;
    assert_eq!(answers.len(), 3);
    assert!(
        matches!(&answers[0], Answer::Known(answer) if blocks(answer) == [("a", 2)]),
        "{answers:?}"
    );
    let Answer::Unknown(CallError::Refused { code, message, .. }) = &answers[1] else {
        panic!("{answers:?}");
    };
    assert_eq!(*code, tonic::Code::InvalidArgument);
    assert!(message.contains("block_size"), "{message}");
    assert!(matches!(&answers[2], Answer::Known(_)), "{answers:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn rejected_query_is_unknown_and_names_the_field() {
    let (_running, client) = node::start().await;
    let answer = client
        .match_prompt(&PromptTokens::new("", &tokens(32)))
        .await;
    let Answer::Unknown(reason) = answer else {
        panic!("{answer:?}")
    };
    assert!(
        matches!(&reason, CallError::Refused { code, .. } if *code == tonic::Code::InvalidArgument),
        "{reason:?}"
    );
    assert!(reason.to_string().contains("model"), "{reason}");
}

#[tokio::test(flavor = "multi_thread")]
async fn workers_are_registered_listed_explained_and_removed() {
    let (_running, client) = node::start().await;
    store(&client, "a", 2).await;
    assert_eq!(
        client.register(worker("a")).await.unwrap().outcome().name(),
        "unchanged"
    );
    let differs = v1::RegisterRequest {
        role: Some("decode".into()),
        ..worker("a")
    };
    let error = client.register(differs).await.unwrap_err();
    assert!(!error.is_retryable());
    assert!(
        matches!(
            error,
            CallError::Refused {
                code: tonic::Code::AlreadyExists,
                ..
            }
        ),
        "{error:?}"
    );
    let listed = client
        .list_workers(v1::ListWorkersRequest::default())
        .await
        .unwrap();
    assert_eq!(
        listed
            .workers
            .iter()
            .map(|w| w.streams[0].blocks)
            .collect::<Vec<_>>(),
        [2]
    );
    let prompt = PromptTokens::new("llama", &tokens(48));
    let request = v1::ExplainRequest {
        prompt: Some(prompt.message().clone()),
        ..v1::ExplainRequest::default()
    };
    let explained = client.explain(request).await.unwrap();
    assert_eq!(
        (
            explained.workers[0].broke_at,
            explained.workers[0].reason().name()
        ),
        (Some(2), "never_stored")
    );
    assert!(client.unregister("a").await.unwrap());
    assert!(!client.unregister("a").await.unwrap());
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_reports_later_changes_and_ends_with_the_node() {
    let (running, client) = node::start().await;
    let mut watcher = client.watch(v1::WatchRequest::default()).await.unwrap();
    store(&client, "a", 2).await;
    let stored = loop {
        let event = watcher.next().await.unwrap().unwrap();
        if event.kind() == v1::ChangeKind::Stored {
            break event;
        }
    };
    assert_eq!(
        (stored.worker_id.as_str(), stored.count, stored.seq),
        ("a", 2, Some(0))
    );
    running.stop().await;
    while let Ok(Some(_)) = watcher.next().await {}
}

#[tokio::test(flavor = "multi_thread")]
async fn every_worker_is_found_by_id_and_by_address() {
    let (_running, client) = node::start().await;
    for number in 0..40 {
        let id = format!("pod-{number}");
        let address = Some(format!("127.0.1.{number}:1"));
        client
            .register(v1::RegisterRequest {
                address,
                ..worker(&id)
            })
            .await
            .unwrap();
        if number > 0 {
            client
                .publish(batch(&id, 1, 0, vec![stored(number)]))
                .await
                .unwrap();
        }
    }
    // A salt, an unknown adapter and a short prompt match nothing, but the workers are known.
    let long = PromptTokens::new("llama", &tokens(640));
    let salted = format!(
        r#"{{"model": "llama", "prompt": {:?}, "cache_salt": "s"}}"#,
        tokens(640)
    );
    let queries: [(v1::MatchRequest, u64); 4] = [
        ((&long).into(), 16),
        (client.tokenize(salted).await.unwrap().into(), 0),
        (long.with_lora("sql").into(), 0),
        (PromptTokens::new("llama", &[1]).into(), 0),
    ];
    for (query, tokens_per_number) in queries {
        let answer = client.match_prompt(query).await;
        for number in 0..40 {
            for name in [
                format!("pod-{number}"),
                format!("127.0.1.{number}:1"),
                format!("http://127.0.1.{number}:1/"),
            ] {
                let matched = answer.worker(&name).map(|worker| worker.matched_tokens);
                assert_eq!(matched, Some(number * tokens_per_number), "{name}");
            }
        }
        assert_eq!(answer.worker("127.0.1.40:1"), None);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn short_form_has_the_doubts_and_the_trust_of_the_detailed_one() {
    let (_running, client) = node::start().await;
    let in_files = v1::PublishEvent {
        medium: "STORAGE".into(),
        ..stored(2)
    };
    // All three match two blocks, so only the marks keep them apart.
    for (id, seq, event) in [
        ("exact", 0, stored(2)),
        ("files", 0, in_files),
        ("late", 5, stored(2)),
    ] {
        client.register(worker(id)).await.unwrap();
        let published = client.publish(batch(id, 1, seq, vec![event])).await;
        published.unwrap();
    }
    let query = v1::MatchRequest::from(&PromptTokens::new("llama", &tokens(64)));
    let detailed = client.match_prompt(query).await;
    let mut response = detailed.clone().known().unwrap();
    response.workers.clear();
    for answer in [detailed, Answer::Known(response)] {
        let marks = ["exact", "files", "late"].map(|id| {
            let worker = answer.worker(id).unwrap();
            assert_eq!(worker.matched_tokens, 32);
            (worker.shows_evictions, worker.doubt_names().join(","))
        });
        let expected = [
            (true, ""),
            (true, "hidden_identity,external_store"),
            (false, ""),
        ];
        assert_eq!(
            marks,
            expected.map(|(shows, doubts)| (shows, doubts.into()))
        );
    }
}

#[test]
fn shared_name_gives_the_longest_match_and_an_address_precedes_an_id() {
    let length = |matched_tokens, id: &str, dp_rank, address: &str| v1::MatchLength {
        matched_tokens,
        worker_ids: vec![id.into()],
        dp_ranks: vec![dp_rank],
        generations: vec![1],
        addresses: vec![address.into()],
        ..Default::default()
    };
    // The ranks of `a:1` have their own ports. `x` and `y` are two pods of one engine.
    let lengths = vec![
        length(64, "a:1", 1, "a:2"),
        length(48, "y", 1, "b:1"),
        length(32, "x", 0, "b:1"),
        length(16, "a:1", 0, "a:1"),
    ];
    let answer = Answer::Known(v1::MatchResponse {
        lengths,
        ..Default::default()
    });
    let matched =
        ["a:1", "a:2", "b:1", "x"].map(|name| answer.worker(name).unwrap().matched_tokens);
    assert_eq!(matched, [16, 64, 48, 32]);
    assert_eq!(answer.rank("b:1", 0).unwrap().worker_id, "x");
    assert_eq!(answer.rank("b:1", 2), None);
}
