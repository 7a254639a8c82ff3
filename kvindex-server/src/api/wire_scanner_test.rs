//! Compares the scanner with the decoder: messages that pass the scanner are within the limits when
//! decoded.

use super::*;
use crate::config::Config;
use kvindex_proto::v1;
use proptest::prelude::*;
use prost::Message;
use tokio_stream::StreamExt;

fn limits() -> ApiLimits {
    ApiLimits {
        batch: 4,
        candidates: 3,
        ..Config::defaults().limits
    }
}

/// Scales a size. Only the full tier uses the default `limits.max_body`, and messages that exceed
/// it.
fn scaled(size: usize) -> usize {
    kvindex_testkit::count(size / 16, size)
}

fn framed(message: &[u8]) -> Vec<u8> {
    [
        &[0][..],
        &u32::try_from(message.len()).unwrap().to_be_bytes(),
        message,
    ]
    .concat()
}

/// Scans a body in pieces of `cut` bytes. Returns the error's message if the body is refused.
fn scan_in_pieces(call: &str, bytes: &[u8], cut: usize) -> Result<(), String> {
    scan_with(&limits(), call, bytes, cut)
}

/// Like [`scan_in_pieces`], with a [`scaled`] `limits.max_body`.
fn scan_scaled(call: &str, bytes: &[u8], cut: usize) -> Result<(), String> {
    scan_with(
        &ApiLimits {
            body_bytes: scaled(limits().body_bytes),
            ..limits()
        },
        call,
        bytes,
        cut,
    )
}

fn scan_with(limits: &ApiLimits, call: &str, bytes: &[u8], cut: usize) -> Result<(), String> {
    let mut scanner = WireScanner::new(MessageLimits::for_call(named(call).spec, limits));
    let mut pieces = bytes.chunks(cut);
    pieces
        .try_for_each(|piece| scanner.read(piece))
        .map_err(|error| error.to_message().message)?;
    assert!(
        scanner.is_between_messages(),
        "the input ends between two messages: {scanner:?}"
    );
    Ok(())
}

fn question(items: usize, candidates: usize, labels: usize) -> v1::MatchRequest {
    let item = v1::PromptItem {
        identifier: "i".repeat(200),
        offset: 1 << 40,
        length: 300,
    };
    let prompt = v1::Prompt {
        model: "m".into(),
        token_ids: vec![7, 300, 70_000],
        token_ids_le: vec![1; 700].into(),
        sequence_hashes: vec![1, 2],
        items: vec![item; items],
        ..v1::Prompt::default()
    };
    v1::MatchRequest {
        prompt: Some(prompt),
        candidates: vec!["10.0.0.1:80".into(); candidates],
        labels: (0..labels)
            .map(|i| (i.to_string(), String::new()))
            .collect(),
        top_k: Some(3),
        ..v1::MatchRequest::default()
    }
}

/// Regression test: a number can take one byte on the wire but takes four in memory.
#[test]
fn numbers_are_limited_by_their_decoded_size() {
    let request = |token: u32, count: usize| {
        let prompt = v1::Prompt {
            token_ids: vec![token; count],
            ..v1::Prompt::default()
        };
        framed(
            &v1::MatchRequest {
                prompt: Some(prompt),
                ..v1::MatchRequest::default()
            }
            .encode_to_vec(),
        )
    };
    let wide = request(70_000, scaled(4 << 20));
    let narrow = request(1, scaled(4 << 20));
    let too_many = request(1, scaled(30 << 20));
    for cut in [1000, usize::MAX] {
        scan_scaled("match", &wide, cut).unwrap();
        scan_scaled("match", &narrow, cut).unwrap();
        let refused = scan_scaled("match", &too_many, cut).unwrap_err();
        assert!(refused.contains("when decoded"), "{refused}");
    }
}

#[test]
fn error_names_the_field_over_its_limit() {
    let fits = framed(&question(5, 3, 3).encode_to_vec());
    for cut in [1, 7, usize::MAX] {
        scan_in_pieces("match", &fits, cut).unwrap();
        scan_in_pieces("match", &[&fits[..], &fits].concat(), cut).unwrap();
        for (message, reason) in [
            (
                question(5, 4, 3),
                "candidates: more than 3 entries, the limit is 3",
            ),
            (
                question(5, 3, 4),
                "labels: more than 3 entries, the limit is 3",
            ),
            (
                question(4097, 0, 0),
                "items: more than 4096 entries, the limit is 4096",
            ),
        ] {
            assert_eq!(
                scan_in_pieces("match", &framed(&message.encode_to_vec()), cut).unwrap_err(),
                reason
            );
        }
    }
}

#[test]
fn oversized_query_does_not_fail_its_batch() {
    let batch = |count| v1::MatchBatchRequest {
        requests: vec![question(5000, 4, 4); count],
    };
    scan_in_pieces("match_batch", &framed(&batch(4).encode_to_vec()), 4096).unwrap();
    let refused =
        scan_in_pieces("match_batch", &framed(&batch(5).encode_to_vec()), 4096).unwrap_err();
    assert_eq!(refused, "requests: more than 4 entries, the limit is 4");
}

#[tokio::test]
async fn header_of_an_unfinished_message_is_delivered_alone() {
    let bytes = framed(&question(1, 1, 1).encode_to_vec());
    let whole = bytes.len();
    let rest = bytes.len() - 100;
    for (cut, lengths) in [(whole, vec![whole]), (rest, vec![5, rest - 5, 100])] {
        let frames: Vec<std::io::Result<_>> =
            bytes.chunks(cut).map(|frame| Ok(frame.to_vec())).collect();
        let body = Body::from_stream(tokio_stream::iter(frames));
        let body = ScannedBody::wrap(
            body,
            MessageLimits::for_call(named("match").spec, &limits()),
        );
        let pieces: Vec<Bytes> = body.into_data_stream().map(Result::unwrap).collect().await;
        assert_eq!(pieces.iter().map(Bytes::len).collect::<Vec<_>>(), lengths);
        assert_eq!(pieces.concat(), bytes);
    }
}

#[test]
fn empty_elements_are_limited_by_their_decoded_size() {
    let event = |keys: usize| v1::PublishEvent {
        extra_keys: vec![v1::BlockExtraKeys {
            keys: vec![v1::ExtraKey::default(); keys],
        }],
        ..v1::PublishEvent::default()
    };
    let batch = |events| v1::PublishRequest {
        events,
        ..v1::PublishRequest::default()
    };
    let usual = batch(vec![event(2); 1000]);
    scan_scaled("publish", &framed(&usual.encode_to_vec()), 4096).unwrap();
    // Two bytes each on the wire.
    let events = [0x32, 0].repeat(scaled(1 << 20));
    let keys = batch(vec![event(scaled(1 << 20))]).encode_to_vec();
    assert!(keys.len() < scaled(5 << 20));
    for bytes in [events, keys] {
        let refused = scan_scaled("publish", &framed(&bytes), 16 << 10).unwrap_err();
        assert!(
            refused.contains("when decoded") && refused.contains("limits.max_body"),
            "{refused}"
        );
    }
}

#[test]
fn invalid_protobuf_is_refused() {
    for bytes in [
        &[0x0a, 5, 0][..],
        &[0x0a],
        &[0x0b, 0],
        &[0x00, 0],
        &[0x09, 1],
        &[0xff; 11],
        &[0x0a, 2, 0x52, 1],
        &[
            0x08, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 2,
        ],
    ] {
        // Followed by another message, because only the decoder detects a body that ends early.
        let refused =
            scan_in_pieces("match", &[framed(bytes), framed(&[])].concat(), 1).unwrap_err();
        assert!(refused.contains("protobuf"), "{bytes:?}: {refused}");
    }
    let refused = scan_in_pieces("list_workers", &framed(&vec![0; (1 << 20) + 1]), 99).unwrap_err();
    assert!(refused.contains("the limit is 1048576"), "{refused}");
}

/// Generates bytes that are often a valid message: keys with matching lengths.
fn bytes() -> impl Strategy<Value = Vec<u8>> {
    let piece = prop_oneof![
        4 => Just(vec![0x0a, 2, 0x52, 0]),
        1 => Just(vec![0x0a, 0]),
        4 => Just(vec![0x12, 1, b'x']),
        1 => Just(vec![0x2a, 0]),
        1 => Just(vec![0x50, 1]),
        1 => prop::collection::vec(any::<u8>(), 1..4),
    ];
    prop::collection::vec(piece, 0..9).prop_map(|pieces| pieces.concat())
}

proptest! {
    #![proptest_config(kvindex_testkit::cases(256, 10_000))]
    /// Messages above the limits do not pass, and decodable messages within the limits do.
    #[test]
    fn accepted_messages_decode_within_the_limits(bytes in bytes(), cut in 1usize..9) {
        let scanned = scan_in_pieces("match", &[framed(&bytes), framed(&[])].concat(), cut);
        if let Ok(question) = v1::MatchRequest::decode(&bytes[..]) {
            let over = question.candidates.len() > 3;
            match scanned {
                Ok(()) => prop_assert!(!over, "{question:?}"),
                // The scanner also refuses groups, which the decoder skips, and counts duplicate
                // labels.
                Err(reason) if !over => {
                    prop_assert!(reason.contains("protobuf") || reason.contains("labels"), "{reason}");
                }
                Err(_) => {}
            }
        }
    }
}
