//! A turn that loses its prefix appears in `Hits`, with its cause and its client.

use kvindex_client::v1;
use kvindex_testkit::engine::{IntoResponse, Json, Request};
use kvindex_testkit::wait;
use serde_json::{Value, json};

use super::rig::{ENGINE, FRONTS, Front, Rig, gateway_options};

const CHAT: &str = "/v1/chat/completions";
const HEADERS: [(&str, &str); 1] = [("user-agent", "opencode/1.19 runtime/bun")];

/// Starts a front whose engines return the request's field `usage`.
async fn start(front: Front) -> Rig {
    let rig = Rig::start(front, gateway_options()).await;
    for worker in &rig.engines {
        let address = worker.address.clone();
        worker.engine.answer_with(CHAT, move |request: Request| {
            let answer = Json(json!({"choices": [], "usage": request.json()["usage"]}));
            std::future::ready(([(ENGINE, address.clone())], answer).into_response())
        });
    }
    rig
}

/// Returns the request with this many answers in the conversation `name`. Its engine reuses
/// `cached_tokens`.
fn turn(name: usize, answers: u64, last_tool: &str, cached_tokens: u64) -> Value {
    let tool = |text: &str| json!({"secret": format!("{name} {text} ").repeat(2000)});
    let mut messages = vec![json!({"role": "user", "content": "task ".repeat(2000)})];
    for answer in 0..answers {
        for role in ["assistant", "user"] {
            messages.push(json!({"role": role, "content": format!("secret {name} {answer}")}));
        }
    }
    json!({
        "model": "m",
        "tools": [tool("read"), tool("edit"), tool(last_tool)],
        "messages": messages,
        "usage": {
            "prompt_tokens": 16_000 + 16 * answers,
            "completion_tokens": 1,
            "prompt_tokens_details": {"cached_tokens": cached_tokens},
        },
    })
}

/// Sends a request, and returns its engine.
async fn send(rig: &Rig, request: &Value) -> String {
    let reply = rig.post_to(CHAT, &HEADERS, request).await;
    reply.header(ENGINE).to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn losses_are_ranked_with_the_engines_counts() {
    for front in FRONTS {
        let rig = start(front).await;
        for request in [
            turn(0, 0, "bash", 0),
            turn(0, 1, "bash", 16_000),
            turn(0, 2, "plan", 8000),
            turn(0, 3, "plan", 0),
        ] {
            send(&rig, &request).await;
        }
        let hits = wait::until("the node has both losses", async || {
            let mut response = rig.client.hits(v1::HitsRequest::default()).await.unwrap();
            wait::satisfies(response.models.remove(0), |hits| hits.losses.len() == 2)
        })
        .await;
        let causes = hits
            .losses
            .iter()
            .map(|loss| (loss.cause().name(), loss.tokens));
        // The engines have published no eviction.
        let expected = [("unexplained", 16_032), ("tools_changed", 8016)];
        assert_eq!(
            causes.into_iter().collect::<Vec<_>>(),
            expected,
            "{front:?}"
        );
        assert_eq!(
            hits.losses[1].sources[0].message,
            "`tools[2]` changed in 1 request of opencode: 8,016 tokens computed again"
        );
        assert!(
            hits.findings
                .iter()
                .any(|finding| finding.cause == "tools_changed")
        );
        assert!(!format!("{hits:?}").contains("secret"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn turn_with_a_changed_tool_stays_at_its_engine_without_token_ids() {
    let rig = start(Front::Router).await;
    for name in 0..12 {
        send(&rig, &turn(name, 0, "bash", 0)).await;
        let before = send(&rig, &turn(name, 1, "bash", 16_000)).await;
        let after = send(&rig, &turn(name, 2, "plan", 8000)).await;
        assert_eq!(after, before, "conversation {name}");
    }
}
