//! Maps byte offsets to token positions in a prompt with media.
//!
//! Text has a roughly constant number of tokens per byte, but an image may have 64 tokens or
//! 16,000. A position estimated from bytes alone could therefore fall inside the next image, which
//! another request may not share. The engine reports each image's position, so only the text
//! between two images is interpolated:
//!
//! ```text
//!            text      image A     text         image B
//! bytes      0..400    400..2448   2448..6448   6448..8496
//! tokens     0..100    100..1500   1500..2500   2500..2564
//! ```
//!
//! Byte 4,448 is in the middle of the second text, so it maps to token 2,000. An offset before the
//! end of image B (byte 8,496) maps at most to the start of that image (token 2,500). A template
//! may reorder the parts of a message, so all media of one message form one *span*, and no offset
//! maps into a span.

use kvindex_engines::{EmbeddedMedia, MEDIA_BYTES, MediaItem};
use std::ops::Range;

/// The positions of the media in a rendered prompt.
#[derive(Debug)]
pub(super) struct MediaMap {
    /// The media spans, in prompt order. Never empty.
    spans: Box<[Span]>,
    /// The prompt's end.
    end: MapPoint,
    tokens_per_media: usize,
}

/// A position in a prompt, both as a byte offset (in which each media item counts as `MEDIA_BYTES`)
/// and as a token offset.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct MapPoint {
    pub(super) bytes: usize,
    pub(super) tokens: usize,
}

type Span = Range<MapPoint>;

impl MediaMap {
    /// Creates the map of a prompt. `media` and `items` must not be empty.
    pub(super) fn new(media: &[EmbeddedMedia], items: &[MediaItem], end: MapPoint) -> Self {
        let mut spans = Vec::new();
        if media.len() == items.len() {
            let mut later_items = items;
            for message_media in media.chunk_by(|one, next| one.message == next.message) {
                let (own_items, rest) = later_items.split_at(message_media.len());
                spans.push(span_around(message_media, own_items));
                later_items = rest;
            }
        } else {
            // The request has a different number of media parts than the engine reported items, for
            // example for a video with audio. Items cannot be assigned to parts then, so use one
            // span.
            spans.push(span_around(media, items));
        }
        let media_tokens: usize = items.iter().map(|item| item.length).sum();
        Self {
            spans: spans.into(),
            end,
            tokens_per_media: media_tokens / media.len().max(1),
        }
    }

    /// Returns true if `bytes` is in the text after a span.
    pub(super) fn has_position(&self, bytes: usize) -> bool {
        self.text_at(bytes).is_some()
    }

    /// Returns the number of tokens before offset `bytes`, excluding later media. `counted` is the
    /// token count of a request that ended there, if known.
    pub(super) fn tokens_before(&self, bytes: usize, counted: Option<usize>) -> usize {
        let Some(Range { start, end }) = self.text_at(bytes) else {
            return 0;
        };
        let text_tokens = end.tokens.saturating_sub(start.tokens);
        let text_bytes = (end.bytes - start.bytes).max(1);
        let estimated = start.tokens + text_tokens * (bytes - start.bytes) / text_bytes;
        // Cap the result at the start of the next media. A chat template may shorten earlier turns,
        // so even `counted` can lie beyond it.
        counted.unwrap_or(estimated).min(end.tokens)
    }

    /// Estimates the tokens of `count` more media items from this prompt's average.
    pub(super) fn tokens_of_media(&self, count: usize) -> usize {
        count * self.tokens_per_media
    }

    /// Returns the map's heap size in bytes.
    pub(super) fn memory_bytes(&self) -> usize {
        size_of_val(&*self.spans)
    }

    /// Returns the text range that contains offset `bytes`, from the preceding span to the next
    /// span or the prompt's end.
    fn text_at(&self, bytes: usize) -> Option<Span> {
        let passed = self.spans.partition_point(|span| span.end.bytes <= bytes);
        let start = self.spans[..passed].last()?.end;
        let end = self.spans.get(passed).map_or(self.end, |next| next.start);
        (bytes <= end.bytes).then_some(start..end)
    }
}

fn span_around(media: &[EmbeddedMedia], items: &[MediaItem]) -> Span {
    let start = MapPoint {
        bytes: media
            .first()
            .map_or(0, |first| first.end.bytes - MEDIA_BYTES),
        tokens: items.first().map_or(0, |first| first.offset),
    };
    let end = MapPoint {
        bytes: media.last().map_or(0, |last| last.end.bytes),
        tokens: items.iter().map(MediaItem::end).max().unwrap_or(0),
    };
    start..end
}
