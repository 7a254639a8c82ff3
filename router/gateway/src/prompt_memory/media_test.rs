//! What the prompt memory gives to later requests with media.

use kvindex_core::EngineKind;
use kvindex_core::hash::{HashScheme, ItemForm};
use kvindex_engines::{
    Api, MediaError, MediaItem, MediaRequest, PromptRequest, RenderedMedia, RequestBody,
};
use kvindex_scheduler::internal::RenderTime;
use serde_json::{Value, json};

use super::{BlockHashing, KnownPrefix, PromptMemory};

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
    let token_ids = ids.into_iter().flat_map(u32::to_le_bytes).collect();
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
