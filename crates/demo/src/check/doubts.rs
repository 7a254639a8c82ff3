//! Properties of doubts by their name in answers. A newer node may send names that are unknown here.

use kvindex_core::Doubt;

/// Returns why answers with this doubt may differ, or an empty string if it is unknown.
pub(super) fn description(name: &str) -> &'static str {
    Doubt::from_name(name).map_or("", Doubt::description)
}

/// Returns true if the doubt can make an answer too high. An unknown doubt can.
pub(super) fn explains_too_high(name: &str) -> bool {
    Doubt::from_name(name).is_none_or(|doubt| doubt.may_be_too_long())
}

/// Returns true if the doubt can make an answer too low. An unknown doubt can.
pub(super) fn explains_too_low(name: &str) -> bool {
    Doubt::from_name(name).is_none_or(|doubt| doubt.may_be_too_short())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_doubt_explains_one_direction_or_both() {
        let both = |name| (explains_too_high(name), explains_too_low(name));
        assert_eq!(both("hidden_identity"), (true, false));
        assert_eq!(both("unplaced_blocks"), (false, true));
        assert_eq!(both("repeated_reports"), (true, true));
        assert_eq!(both("of another version"), (true, true));
        assert_eq!(description("of another version"), "");
    }
}
