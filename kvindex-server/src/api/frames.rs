//! Finds the boundaries of gRPC messages in a stream without decoding them, to know how many bytes of an unfinished
//! message are in memory. Each message follows a flag byte and four bytes of length.

/// Bytes before each message: a flag and the length.
const HEADER_BYTES: usize = 5;

/// Position in a stream of messages.
#[derive(Debug, Default)]
pub(super) struct FrameTracker {
    head: [u8; HEADER_BYTES],
    /// How many bytes of `head` have arrived for the current message.
    head_len: usize,
    /// Bytes of the message that have not arrived, once `head` is complete.
    left: usize,
    /// Bytes received since the last message ended.
    unfinished: usize,
}

impl FrameTracker {
    /// Returns whether a message has begun and not ended.
    pub(super) fn is_mid_message(&self) -> bool {
        self.unfinished > 0
    }

    /// Returns the bytes received since the last message ended.
    pub(super) fn unfinished(&self) -> usize {
        self.unfinished
    }

    /// Reads the next bytes. Returns how many received bytes belong to messages that are now complete.
    pub(super) fn read(&mut self, mut bytes: &[u8]) -> usize {
        let mut done = 0;
        while !bytes.is_empty() {
            let missing = HEADER_BYTES - self.head_len;
            let taken = if missing > 0 {
                missing.min(bytes.len())
            } else {
                self.left.min(bytes.len())
            };
            let (now, rest) = bytes.split_at(taken);
            if missing > 0 {
                for (to, from) in self.head.iter_mut().skip(self.head_len).zip(now) {
                    *to = *from;
                }
                self.head_len += taken;
                let [_flag, length @ ..] = self.head;
                self.left = u32::from_be_bytes(length) as usize;
            } else {
                self.left -= taken;
            }
            self.unfinished += taken;
            if self.head_len == HEADER_BYTES && self.left == 0 {
                done += self.unfinished;
                *self = Self::default();
            }
            bytes = rest;
        }
        done
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn message(len: usize) -> Vec<u8> {
        let length = u32::try_from(len).unwrap_or(u32::MAX).to_be_bytes();
        [&[0][..], &length, &vec![7; len]].concat()
    }

    proptest! {
        #![proptest_config(kvindex_testkit::cases(256, 10_000))]
        /// The completed bytes are those of whole messages, however the stream is cut.
        #[test]
        fn complete_messages_are_detected_at_any_split(
            lens in prop::collection::vec(0usize..20, 0..8),
            cuts in prop::collection::vec(1usize..9, 1..40),
            rest in 0usize..5,
        ) {
            let whole: usize = lens.iter().map(|len| len + HEADER_BYTES).sum();
            let mut bytes: Vec<u8> = lens.iter().flat_map(|len| message(*len)).collect();
            bytes.extend(vec![0; rest]);
            let mut frames = FrameTracker::default();
            let mut done = 0;
            let mut at = 0;
            for cut in cuts.iter().cycle() {
                if at == bytes.len() { break; }
                let end = (at + cut).min(bytes.len());
                done += frames.read(&bytes[at..end]);
                at = end;
            }
            prop_assert_eq!(done, whole);
            prop_assert_eq!(frames.is_mid_message(), rest > 0);
            prop_assert_eq!(frames.unfinished, rest);
        }
    }
}
