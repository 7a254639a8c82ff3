//! Generates the long prompts of the large recordings (*cases*) from hash ids, which keeps the
//! files small.
//!
//! A hash id represents one chunk of tokens. Equal ids give equal tokens, so shared prefixes are
//! preserved.

use serde::Deserialize;

/// Maximum length of a generated prompt in tokens; longer than any model's context.
pub const MAX_PROMPT_TOKENS: usize = 16 << 20;

/// Range of a chunk's first token: the whole vocabulary, so that chunks differ at their first
/// token.
const FIRST_TOKEN_RANGE: u64 = 128_256;
/// Range of the other tokens. Small, which keeps the recorded payloads small.
const OTHER_TOKEN_RANGE: u64 = 128;

/// One step of the splitmix64 generator, as a function of its state.
pub fn splitmix64(x: u64) -> u64 {
    let mut z = x.wrapping_add(0x9E37_79B9_7F4A_7C15);
    z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    z ^ (z >> 31)
}

/// A prompt in the format of the large cases.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct PromptSpec {
    /// Hash ids; each represents one chunk of tokens.
    #[serde(rename = "h")]
    pub hash_ids: Vec<u64>,
    /// Number of tokens to take from the chunks.
    #[serde(rename = "n")]
    pub tokens: usize,
    /// `[salt, k]`: k further tokens that no other prompt shares.
    #[serde(default, rename = "x")]
    pub extra: Option<(u64, usize)>,
}

/// The parameters with which one recording (*case*) generates tokens from hash ids.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TokenRule {
    /// The case's seed.
    pub seed: u64,
    /// Tokens per hash id.
    pub chunk: u32,
}

impl TokenRule {
    /// Returns token `j` of the chunk of `hash_id`.
    pub fn token(self, hash_id: u64, j: u64) -> u32 {
        let state = (self.seed << 40)
            .wrapping_add(hash_id.wrapping_mul(64))
            .wrapping_add(j);
        let range = if j == 0 {
            FIRST_TOKEN_RANGE
        } else {
            OTHER_TOKEN_RANGE
        };
        (splitmix64(state) % range) as u32
    }

    /// Returns the tokens of a prompt, or `None` if it is longer than [`MAX_PROMPT_TOKENS`].
    pub fn prompt(self, spec: &PromptSpec) -> Option<Vec<u32>> {
        let chunk = self.chunk as usize;
        let kept = spec.hash_ids.len().checked_mul(chunk)?.min(spec.tokens);
        let extra = spec.extra.map_or(0, |(_, k)| k);
        if kept.checked_add(extra)? > MAX_PROMPT_TOKENS {
            return None;
        }
        let mut out = Vec::with_capacity(kept + extra);
        out.extend(
            spec.hash_ids
                .iter()
                .flat_map(|&id| (0..u64::from(self.chunk)).map(move |j| self.token(id, j)))
                .take(kept),
        );
        if let Some((salt, k)) = spec.extra {
            let unshared = Self {
                seed: self.seed ^ 0x5EED,
                ..self
            };
            let id = salt.wrapping_add(1_000_000);
            out.extend((0..k as u64).map(|j| unshared.token(id, j)));
        }
        Some(out)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // The expected values come from the Python implementation in the recorder.
    #[test]
    fn splitmix_matches_the_recorder() {
        assert_eq!(
            [0, 1, u64::MAX].map(splitmix64),
            [
                16_294_208_416_658_607_535,
                10_451_216_379_200_822_465,
                16_490_336_266_968_443_936
            ]
        );
    }

    #[test]
    fn prompt_matches_the_recorder() {
        let rule = TokenRule {
            seed: 101,
            chunk: 16,
        };
        let spec: PromptSpec =
            serde_json::from_str(r#"{"h":[0,7,123456],"n":35,"x":[3,4]}"#).unwrap();
        let want = [
            63897, 120, 75, 39, 57, 28, 22, 103, 67, 18, 48, 32, 33, 114, 104, 102, 37171, 91, 33,
            57, 8, 119, 34, 20, 67, 100, 63, 117, 45, 104, 80, 22, 7844, 46, 71, 124_894, 88, 74,
            62,
        ];
        assert_eq!(rule.prompt(&spec).unwrap(), want);
    }

    #[test]
    fn prompt_beyond_the_limit_is_rejected() {
        let rule = TokenRule {
            seed: 1,
            chunk: u32::MAX,
        };
        let spec = PromptSpec {
            hash_ids: vec![1, 2],
            tokens: usize::MAX,
            extra: None,
        };
        assert_eq!(rule.prompt(&spec), None);
        let extra = PromptSpec {
            hash_ids: vec![],
            tokens: 0,
            extra: Some((1, usize::MAX)),
        };
        assert_eq!(rule.prompt(&extra), None);
    }
}
