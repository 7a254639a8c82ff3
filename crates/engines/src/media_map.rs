//! Converts a position in a request's text to one in its tokens, for a prompt with media.
//!
//! Text has about equally many tokens for each byte, but an image may have 64 tokens or 16,000. A position that was
//! estimated from bytes alone could therefore lie in the next image, which another request does not have. The engine tells
//! where each image is, so only the text between two images is estimated:
//!
//! ```text
//!            text      image A     text         image B
//! bytes      0..400    400..2448   2448..6448   6448..8496
//! tokens     0..100    100..1500   1500..2500   2500..2564
//! ```
//!
//! Byte 4,448 is in the middle of the second text, and so at token 2,000. No position before byte 8,496 is beyond token
//! 2,500. A template may reorder the parts of a message, so all media of one message form one span, with no position inside.

use std::ops::Range;

use crate::media::MediaItem;
use crate::outline::{EmbeddedMedia, MEDIA_BYTES};

/// Where the media of a rendered prompt are.
#[derive(Debug)]
pub(crate) struct MediaMap {
    /// At least one, in the prompt's order.
    spans: Box<[Span]>,
    /// The prompt's end.
    end: MapPoint,
    tokens_per_media: usize,
}

/// A place in a prompt, in bytes of its outline and in tokens.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct MapPoint {
    pub(crate) bytes: usize,
    pub(crate) tokens: usize,
}

type Span = Range<MapPoint>;

impl MediaMap {
    /// Creates the map of a prompt that has at least one media and one item.
    pub(crate) fn new(media: &[EmbeddedMedia], items: &[MediaItem], end: MapPoint) -> Self {
        let mut spans = Vec::new();
        if media.len() == items.len() {
            let mut later_items = items;
            for of_message in media.chunk_by(|one, next| one.message == next.message) {
                let (own_items, rest) = later_items.split_at(of_message.len());
                spans.push(span_around(of_message, own_items));
                later_items = rest;
            }
        } else {
            // For example, a video with its sound. Which item belongs to which part is then not known.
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
    pub(crate) fn has_position(&self, bytes: usize) -> bool {
        self.text_at(bytes).is_some()
    }

    /// Returns the tokens before `bytes`, which contain no later media. `counted` are those of a request that ended there.
    pub(crate) fn tokens_before(&self, bytes: usize, counted: Option<usize>) -> usize {
        let Some(Range { start, end }) = self.text_at(bytes) else {
            return 0;
        };
        let text_tokens = end.tokens.saturating_sub(start.tokens);
        let text_bytes = (end.bytes - start.bytes).max(1);
        let estimated = start.tokens + text_tokens * (bytes - start.bytes) / text_bytes;
        // A template may shorten earlier turns, so even a counted length can reach into the next media.
        counted.unwrap_or(estimated).min(end.tokens)
    }

    /// Returns an estimate of the tokens of further media, if they are like this prompt's.
    pub(crate) fn tokens_of_media(&self, count: usize) -> usize {
        count * self.tokens_per_media
    }

    /// Returns the memory that it takes on the heap.
    pub(crate) fn memory_bytes(&self) -> usize {
        size_of_val(&*self.spans)
    }

    /// Returns the text that has `bytes`, from the span before it to the next span or the prompt's end.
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
