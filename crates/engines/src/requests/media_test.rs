//! Prompts with media: what an engine gets, and what it may answer.

use http::{HeaderMap, StatusCode};
use kvindex_core::EngineKind;
use kvindex_testkit::engine::{OTHER_PATHS, ScriptedEngine};
use serde_json::{Value, json};

use crate::{
    Api, EngineAddress, EngineClient, MediaError, MediaRequest, PromptError, PromptRequest,
    RenderedMedia, Renderer, RequestBody,
};

const RENDER_PATH: &str = "/v1/chat/completions/render";

fn text(text: &str) -> Value {
    json!({"type": "text", "text": text})
}

fn image(data: &str) -> Value {
    json!({"type": "image_url", "image_url": {"url": format!("data:,{data}")}})
}

fn link() -> Value {
    json!({"type": "image_url", "image_url": {"url": "http://a"}})
}

/// Returns a chat in which user and assistant take turns.
fn chat(contents: &[&[Value]]) -> Value {
    let roles = ["user", "assistant"].iter().cycle();
    let messages = roles
        .zip(contents)
        .map(|(role, content)| json!({"role": role, "content": content}));
    json!({"messages": messages.into_iter().collect::<Vec<_>>()})
}

fn request_body(request: &Value) -> RequestBody {
    RequestBody::parse(&request.to_string().into()).unwrap()
}

fn prompt_request(request: &Value) -> PromptRequest {
    let body = request_body(request);
    PromptRequest::read(Api::from_body(&body).unwrap(), &body, EngineKind::Vllm).unwrap()
}

fn media_request(request: &Value) -> Result<MediaRequest, MediaError> {
    MediaRequest::read(
        &prompt_request(request),
        &request_body(request),
        EngineKind::Vllm,
    )
}

fn sent(request: &Value) -> Value {
    serde_json::from_slice(&media_request(request).unwrap().body).unwrap()
}

#[test]
fn engine_gets_the_media_of_each_api_and_is_asked_for_no_tensors() {
    let source = json!({"type": "base64", "media_type": "image/png", "data": "AA"});
    let result = json!({"type": "tool_result", "content": [{"type": "image", "source": source}]});
    let input = json!({"type": "input_image", "image_url": "data:,AA"});
    for request in [
        chat(&[&[image("A"), text("Why?")]]),
        chat(&[&[result]]),
        json!({"input": [{"role": "user", "content": [input]}]}),
    ] {
        let mut client_request = request.clone();
        client_request["mm_payload"] = "tensors".into();
        client_request["stream"] = true.into();
        let mut expected = request;
        expected["mm_payload"] = "none".into();
        expected["return_mm_kwargs"] = false.into();
        assert_eq!(sent(&client_request), expected);
    }
}

#[test]
fn engine_gets_nothing_from_the_first_link_on() {
    let result = json!({"type": "tool_result", "content": [image("B"), link()]});
    for linked in [link(), result] {
        let request = chat(&[&[image("A"), text("a"), linked.clone(), image("C")]]);
        let expected = chat(&[&[image("A"), text("a")]]);
        assert_eq!(sent(&request)["messages"], expected["messages"]);
        let read = media_request(&request).unwrap();
        assert_eq!((read.media_count(), read.partial().is_some()), (1, true));

        let link_first = media_request(&chat(&[&[text("a"), linked, image("C")]]));
        assert_eq!(link_first.unwrap_err(), MediaError::NotEmbedded);
    }
}

#[test]
fn media_are_not_rendered_if_their_hashes_would_mislead_or_cost_too_much() {
    let request = chat(&[&[image("A")]]);
    let at_sglang = MediaRequest::read(
        &prompt_request(&request),
        &request_body(&request),
        EngineKind::Sglang,
    );
    assert_eq!(at_sglang.unwrap_err(), MediaError::NoHashes);

    let mut hidden = request;
    hidden["cache_salt"] = 1.into();
    let long_text = chat(&[&[image("A"), text(&"a".repeat(9 << 20))]]);
    for (request, error) in [
        (hidden, PromptError::HiddenIdentity.into()),
        (long_text, PromptError::TooLarge.into()),
        (
            chat(&[&[image(&"A".repeat(33 << 20))]]),
            MediaError::TooLarge,
        ),
    ] {
        assert_eq!(media_request(&request).unwrap_err(), error);
    }
}

#[test]
fn base64_does_not_count_as_text() {
    let data = "A".repeat(100_000);
    for part in [
        image(&data),
        json!({"type": "image", "source": {"type": "base64", "data": data}}),
        json!({"type": "audio", "data": data}),
        json!({"result": data, "type": "image_generation_call"}),
    ] {
        let prompt = prompt_request(&chat(&[&[part]]));
        assert!(prompt.most_tokens(None) < 2100);
        assert!(prompt.outline.keys.iter().all(|key| key.bytes < 2100));
    }
}

fn response(hashes: &Value, placeholders: &Value) -> String {
    let features = json!({"mm_hashes": hashes, "mm_placeholders": placeholders});
    json!({"token_ids": vec![0; 10], "features": features}).to_string()
}

#[test]
fn items_of_all_modalities_are_read_or_none() {
    let at = |offset: i64, length: i64| json!({"offset": offset, "length": length});
    let parse = |hashes: Value, placeholders: Value| {
        RenderedMedia::parse(response(&hashes, &placeholders).as_bytes())
    };
    let rendered = parse(
        json!({"audio": ["s"], "image": ["a", "b"]}),
        json!({"audio": [at(4, 2)], "image": [at(1, 2), at(7, 3)]}),
    );
    let items = rendered.unwrap().items;
    let order: Vec<_> = items
        .iter()
        .map(|item| (&*item.identifier, item.offset))
        .collect();
    assert_eq!(order, [("a", 1), ("s", 4), ("b", 7)]);

    for (hashes, placeholders) in [
        (json!([]), json!([])),
        (json!(["a", "b"]), json!([at(0, 1)])),
        (json!([""]), json!([at(0, 1)])),
        (json!(["a".repeat(1000)]), json!([at(0, 1)])),
        (json!(["a"]), json!([at(0, 0)])),
        (json!(["a"]), json!([at(9, 2)])),
        (json!(["a"]), json!([at(i64::MAX, i64::MAX)])),
        (json!(vec!["a"; 3]), json!(vec![at(0, 10); 3])),
    ] {
        let case = format!("{hashes} {placeholders}");
        let rendered = parse(json!({"image": hashes}), json!({"image": placeholders}));
        assert_eq!(rendered, None, "{case}");
    }
    let unplaced = json!({"image": ["a"], "audio": ["s"]});
    assert_eq!(parse(unplaced, json!({"image": [at(0, 1)]})), None);
    assert_eq!(RenderedMedia::parse(br#"{"token_ids": [1]}"#), None);
}

#[tokio::test]
async fn engine_that_cannot_render_media_gets_them_once() {
    let tensors = format!(r#"{{"kwargs_data": "{}"}}"#, "A".repeat(9 << 20));
    let tensors: &'static str = tensors.leak();
    for (status, answer, error) in [
        (StatusCode::OK, tensors, MediaError::SendsTensors),
        (StatusCode::NOT_FOUND, "", PromptError::NoRenderRoute.into()),
    ] {
        let server = ScriptedEngine::without_routes();
        server.answer(OTHER_PATHS, (status, answer));
        let engine = EngineAddress::parse(&server.address().to_string()).unwrap();
        let renderer = Renderer::new(EngineClient::default());
        let request = media_request(&chat(&[&[image("A")]])).unwrap();
        for _ in 0..2 {
            let rendered = renderer.media(&request, &engine, &HeaderMap::new()).await;
            assert_eq!(rendered, Err(error.clone()));
        }
        assert!(!renderer.may_render_media(&engine, Api::Chat));
        let requests = server.requests();
        let paths: Vec<_> = requests.iter().map(|request| request.path()).collect();
        assert_eq!(paths, [RENDER_PATH]);
    }
}
