//! The notation of block hashes on the command line: 16 hexadecimal digits, such as
//! `2d7d9303707b5a37`.

use anyhow::anyhow;

const DIGITS: usize = 16;

/// Formats a hash as every command prints it.
pub(crate) fn format(hash: u64) -> String {
    format!("{hash:0DIGITS$x}")
}

/// Parses a list of hashes. Also accepts decimal numbers, and hexadecimal ones with a `0x` prefix.
///
/// The notation is detected for the whole list, because a single hash is ambiguous: one decimal
/// hash in 2,000 has 16 digits, like a hexadecimal one.
pub(crate) fn parse_list(words: &[&str]) -> anyhow::Result<Vec<u64>> {
    let is_hexadecimal = words.iter().all(|word| word.len() == DIGITS);
    let parse_word = |word: &&str| {
        let parsed = match word.strip_prefix("0x") {
            Some(digits) => u64::from_str_radix(digits, 16),
            None if is_hexadecimal => u64::from_str_radix(word, 16),
            None => word.parse(),
        };
        parsed.map_err(|_| {
            anyhow!(
                "{word:?} is not a hash; write each with {DIGITS} hexadecimal digits, or each as a decimal number up to {}",
                u64::MAX
            )
        })
    };
    words.iter().map(parse_word).collect()
}

/// Parses one hash.
pub(crate) fn parse(word: &str) -> anyhow::Result<u64> {
    parse_list(&[word]).map(|hashes| hashes[0])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn printed_hashes_and_json_numbers_are_read_back() {
        // The last two hashes are ambiguous: one has 16 digits in decimal, and the other uses only
        // the digits 0-9 in hexadecimal.
        let hashes = [0, u64::MAX, 1_234_567_890_123_456, 0x1234_5678_9012_3456];
        let notations: [fn(u64) -> String; 3] =
            [format, |hash| hash.to_string(), |hash| format!("{hash:#x}")];
        for notation in notations {
            let words = hashes.map(notation);
            let words = words.each_ref().map(String::as_str);
            assert_eq!(parse_list(&words).ok(), Some(hashes.to_vec()), "{words:?}");
        }
        assert!(parse("2d7d").is_err());
    }
}
