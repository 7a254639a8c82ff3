//! Prompts with media: what an engine gets, what it may answer, and what the prompt memory gives to
//! later requests.

#![allow(clippy::unwrap_used)]

use http::{HeaderMap, StatusCode};
use kvindex_core::EngineKind;
use kvindex_core::hash::{HashScheme, ItemForm};
use kvindex_scheduler::internal::RenderTime;
use kvindex_testkit::engine::{OTHER_PATHS, ScriptedEngine};
use serde_json::{Value, json};

use crate::prompt::pack;
use crate::{
    Api, BlockHashing, EngineAddress, EngineClient, KnownPrefix, MediaError, MediaItem,
    MediaRequest, PromptError, PromptMemory, PromptRequest, RenderedMedia, Renderer, RequestBody,
};

const RENDER_PATH: &str = "/v1/chat/completions/render";
const IMAGE_TOKENS: usize = 3000;
/// The tokens with which the template ends a message.
const MESSAGE_END: [u32; 4] = [1; 4];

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

fn hashing() -> BlockHashing {
    let scheme = HashScheme::default().with_salt(true);
    BlockHashing {
        block_size: 16,
        scheme: scheme.with_items(ItemForm::WithOffset),
    }
}

/// Where a template puts the images of a message.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Template {
    InPlace,
    /// Before its text, the last one first.
    Reordered,
}

/// Renders a chat with a token for each byte of text.
fn render(request: &Value, template: Template) -> RenderedMedia {
    let mut ids = Vec::new();
    let mut items = Vec::new();
    for message in request["messages"].as_array().unwrap() {
        let mut parts = message["content"].as_array().unwrap().clone();
        if template == Template::Reordered {
            let (mut images, texts): (Vec<_>, Vec<_>) =
                parts.into_iter().partition(|part| part["type"] != "text");
            images.reverse();
            parts = [images, texts].concat();
        }
        for part in parts {
            if let Some(text) = part["text"].as_str() {
                ids.extend(text.bytes().map(u32::from));
                continue;
            }
            items.push(MediaItem {
                identifier: part["image_url"].to_string(),
                offset: ids.len(),
                length: IMAGE_TOKENS,
            });
            ids.extend([0; IMAGE_TOKENS]);
        }
        ids.extend(MESSAGE_END);
    }
    let token_ids = pack(&ids);
    RenderedMedia { token_ids, items }
}

fn remember(memory: &PromptMemory, request: &Value, template: Template) {
    let rendered = render(&sent(request), template);
    memory.remember_media(1, &media_request(request).unwrap(), &rendered, hashing());
}

fn prompt_memory(request: &Value) -> PromptMemory {
    let memory = PromptMemory::default();
    remember(&memory, request, Template::InPlace);
    memory
}

fn recall(memory: &PromptMemory, request: &Value) -> Option<KnownPrefix> {
    memory.recall_media(1, &prompt_request(request).outline, hashing())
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

#[test]
fn next_turn_has_all_blocks_of_the_turn_before() {
    let first = [text("Look:"), image("A"), text(&"q".repeat(500))];
    let memory = prompt_memory(&chat(&[&first]));
    let second = chat(&[&first, &[text("So.")], &[text("Why?")]]);
    let known = recall(&memory, &second).unwrap();
    assert_eq!(known.hashes.len(), (IMAGE_TOKENS + 509) / 16);
    let rendered = render(&second, Template::InPlace);
    assert!(
        hashing()
            .media_hashes(&rendered, None)
            .starts_with(&known.hashes)
    );
    let tokens = rendered.token_ids.len() as u64 / 4;
    assert!(known.total_tokens.abs_diff(tokens) < 16, "{known:?}");
}

#[test]
fn whatever_changes_the_hash_of_an_image_hides_its_blocks() {
    let request = |part: Value| chat(&[&[text("Look:"), part, text("Why?")]]);
    let with = |mut object: Value, name: &str, value: Value| {
        object[name] = value;
        object
    };
    let known = request(image("A"));
    let memory = prompt_memory(&known);
    let detailed = json!({"url": "data:,A", "detail": "low"});
    for other in [
        request(image("B")),
        request(with(image("A"), "uuid", "u".into())),
        request(with(image("A"), "image_url", detailed)),
        request(json!({"type": "video_url", "video_url": {"url": "data:,A"}})),
        with(known.clone(), "mm_processor_kwargs", json!({"size": 1})),
        with(known.clone(), "media_io_kwargs", json!({"image": {}})),
        with(known.clone(), "model", "adapter".into()),
        with(known.clone(), "cache_salt", "s".into()),
    ] {
        assert!(recall(&memory, &other).is_none(), "{other}");
    }
    let outline = prompt_request(&known).outline;
    assert!(memory.recall_media(2, &outline, hashing()).is_none());
    assert!(memory.recall(1, &outline, hashing()).is_none());

    let marked = request(with(image("A"), "cache_control", json!({})));
    assert!(recall(&memory, &marked).is_some());
}

#[test]
fn no_request_gets_a_block_of_an_image_that_it_lacks() {
    let long = text(&"l".repeat(9000));
    // Each bit of `choice` selects one of two images.
    let conversation = |choice: u32, turns: usize| {
        let picture = |bit: u32| image(&format!("{bit}{}", (choice >> bit) & 1));
        let contents: [&[Value]; 5] = [
            &[long.clone(), picture(0), long.clone(), picture(1)],
            &[text("So.")],
            &[picture(2)],
            std::slice::from_ref(&long),
            &[text("And"), picture(3), long.clone()],
        ];
        chat(&contents[..2 * turns - 1])
    };
    for template in [Template::InPlace, Template::Reordered] {
        for remembered_turns in [&[3][..], &[1, 3], &[1, 2, 3]] {
            let memory = PromptMemory::default();
            for turns in remembered_turns {
                remember(&memory, &conversation(0, *turns), template);
            }
            for choice in 0..16 {
                let request = conversation(choice, 3);
                let hashes = recall(&memory, &request).map_or(Vec::new(), |known| known.hashes);
                let own = hashing().media_hashes(&render(&request, template), None);
                let case = format!("{template:?}, {remembered_turns:?}, {choice:04b}");
                assert!(own.starts_with(&hashes), "{case}");
                assert_eq!(hashes.is_empty(), choice & 0b11 != 0, "{case}");
            }
        }
    }
}

#[test]
fn items_that_belong_to_no_single_part_are_known_only_together() {
    let turns = |second: &str| chat(&[&[image("A")], &[text("So.")], &[image(second)]]);
    let mut rendered = render(&turns("B"), Template::InPlace);
    rendered.items.push(rendered.items[1].clone());
    let memory = PromptMemory::default();
    memory.remember_media(
        1,
        &media_request(&turns("B")).unwrap(),
        &rendered,
        hashing(),
    );
    assert!(recall(&memory, &turns("B")).is_some());
    assert!(recall(&memory, &turns("C")).is_none());
}

#[test]
fn content_behind_a_link_is_never_known() {
    let request = chat(&[&[image("A"), text("a"), link(), text(&"l".repeat(9000))]]);
    let known = recall(&prompt_memory(&request), &request).unwrap();
    assert_eq!(known.hashes.len(), IMAGE_TOKENS / 16);
    assert_eq!(known.render_time, RenderTime::Never);
}

#[test]
fn request_is_rendered_again_for_a_new_image_or_a_short_turn_and_never_waits() {
    use RenderTime::{Later, Never};
    let answer = [text("So.")];
    let short = [image("A"), text("Why?")];
    let long = [image("A"), text(&"l".repeat(20_000))];
    for (first, next, expected) in [
        (&short, chat(&[&short]), Never),
        (&short, chat(&[&[image("A"), text("Who?")]]), Never),
        (&short, chat(&[&short, &answer, &[text("And?")]]), Later),
        (&short, chat(&[&long]), Later),
        (&long, chat(&[&long, &answer, &[text("And?")]]), Never),
        (&long, chat(&[&long, &answer, &[image("B")]]), Later),
    ] {
        let known = recall(&prompt_memory(&chat(&[first])), &next).unwrap();
        assert_eq!(known.render_time, expected, "{:.300}", next.to_string());
    }
}

#[test]
fn new_image_is_estimated_by_the_earlier_ones() {
    let memory = prompt_memory(&chat(&[&[image("A")]]));
    let next = chat(&[&[image("A")], &[text("So.")], &[image("B")]]);
    let known = recall(&memory, &next).unwrap();
    assert!(known.total_tokens.abs_diff(2 * IMAGE_TOKENS as u64) < 16);
    assert!(known.most_tokens >= known.total_tokens);
}
