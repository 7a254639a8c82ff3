//! Draws a worker's match (its cached prefix) as a bar across the prompt, with a letter and a
//! colour for each cache tier.

use kvindex_client::v1;

use crate::paint::{Colour, OutputStyle};

/// Character for tokens that are not cached.
const NOT_CACHED: char = '.';

/// Returns the letter and colour of a tier.
pub(super) fn letter(tier: &str) -> (char, Colour) {
    match tier {
        "device" => ('D', Colour::Green),
        "host" => ('H', Colour::Yellow),
        // `D` is already taken by the device tier.
        "disk" => ('K', Colour::Blue),
        "external" => ('E', Colour::Magenta),
        _ => ('+', Colour::Bold),
    }
}

/// Draws a match as a bar of `cells` characters, which represents the whole prompt. Each cell shows
/// the slowest cache tier that the match needs to reach that position.
pub(super) fn bar(
    matched: &v1::WorkerMatch,
    prompt_tokens: u64,
    cells: usize,
    paint: &OutputStyle,
) -> String {
    let until = |tokens: u64| cells_until(tokens, prompt_tokens, cells);
    let end = until(matched.matched_tokens);
    let mut drawn = 0;
    let mut bar = String::new();
    for tier in &matched.tiers {
        let here = until(tier.prefix_tokens.min(matched.matched_tokens)).clamp(drawn, end);
        let (letter, colour) = letter(&tier.tier);
        bar += &paint.coloured(colour, &letter.to_string().repeat(here - drawn));
        drawn = here;
    }
    // Matched tokens that belong to no single tier.
    bar += &paint.coloured(Colour::Bold, &"+".repeat(end - drawn));
    bar += &paint.coloured(Colour::Dim, &NOT_CACHED.to_string().repeat(cells - end));
    bar
}

/// Returns the number of cells that represent `tokens`. Any nonzero count fills at least one cell,
/// and only the whole prompt fills all cells.
fn cells_until(tokens: u64, whole: u64, cells: usize) -> usize {
    if tokens == 0 || whole == 0 || cells == 0 {
        return 0;
    }
    if tokens >= whole {
        return cells;
    }
    let exact = u128::from(tokens) * cells as u128 / u128::from(whole);
    usize::try_from(exact)
        .unwrap_or(cells)
        .clamp(1, (cells - 1).max(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    const PLAIN: OutputStyle = OutputStyle {
        width: 80,
        colours: false,
    };

    fn held(matched_tokens: u64, tiers: &[(&str, u64)]) -> v1::WorkerMatch {
        let tier = |(tier, prefix_tokens): &(&str, u64)| v1::TierMatch {
            tier: (*tier).into(),
            prefix_tokens: *prefix_tokens,
            ..v1::TierMatch::default()
        };
        v1::WorkerMatch {
            matched_tokens,
            tiers: tiers.iter().map(tier).collect(),
            ..v1::WorkerMatch::default()
        }
    }

    #[test]
    fn tiers_are_drawn_in_order_and_the_rest_is_empty() {
        assert_eq!(
            bar(&held(60, &[("device", 20), ("host", 60)]), 100, 10, &PLAIN),
            "DDHHHH...."
        );
        // A tier that does not extend the prefix is not drawn.
        assert_eq!(
            bar(&held(60, &[("device", 60), ("disk", 60)]), 100, 10, &PLAIN),
            "DDDDDD...."
        );
        assert_eq!(bar(&held(60, &[]), 100, 10, &PLAIN), "++++++....");
    }

    #[test]
    fn partial_match_is_never_drawn_empty_or_full() {
        assert_eq!(
            bar(&held(1, &[("device", 1)]), 1_000_000, 4, &PLAIN),
            "D..."
        );
        assert_eq!(
            bar(&held(999_999, &[("device", 999_999)]), 1_000_000, 4, &PLAIN),
            "DDD."
        );
        assert_eq!(bar(&held(0, &[]), 0, 4, &PLAIN), "....");
        assert_eq!(
            bar(&held(u64::MAX, &[("x", u64::MAX)]), u64::MAX, 4, &PLAIN),
            "++++"
        );
    }
}
