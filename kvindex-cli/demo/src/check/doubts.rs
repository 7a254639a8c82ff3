//! The *doubts* in a node's answers: reasons why a match may be wrong although every event was
//! applied. A newer node may send doubts that are unknown here.

use kvindex_client::v1;
use kvindex_core::Doubt;

/// A doubt in an answer, by its number in the protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReportedDoubt(pub(super) i32);

impl ReportedDoubt {
    /// Returns the doubt's name, or its number if it is unknown.
    pub(super) fn name(self) -> String {
        v1::Doubt::word(self.0)
    }

    /// Returns why answers with this doubt may differ from the engines' own, or an empty string if
    /// the doubt is unknown.
    pub(super) fn description(self) -> &'static str {
        self.known().map_or("", Doubt::description)
    }

    /// Returns true if the doubt can make an answer too high. An unknown doubt can.
    pub(super) fn explains_too_high(self) -> bool {
        self.known().is_none_or(Doubt::may_be_too_long)
    }

    /// Returns true if the doubt can make an answer too low. An unknown doubt can.
    pub(super) fn explains_too_low(self) -> bool {
        self.known().is_none_or(Doubt::may_be_too_short)
    }

    fn known(self) -> Option<Doubt> {
        match v1::Doubt::try_from(self.0).ok()? {
            v1::Doubt::Unspecified => None,
            v1::Doubt::HiddenIdentity => Some(Doubt::HiddenIdentity),
            v1::Doubt::RepeatedReports => Some(Doubt::RepeatedReports),
            v1::Doubt::UnknownGroups => Some(Doubt::UnknownGroups),
            v1::Doubt::UnplacedBlocks => Some(Doubt::UnplacedBlocks),
            v1::Doubt::SilentClear => Some(Doubt::SilentClear),
            v1::Doubt::GuessedChunk => Some(Doubt::GuessedChunk),
            v1::Doubt::OtherBlockSize => Some(Doubt::OtherBlockSize),
            v1::Doubt::ExternalStore => Some(Doubt::ExternalStore),
            v1::Doubt::AssumedFullAttention => Some(Doubt::AssumedFullAttention),
            v1::Doubt::HiddenStates => Some(Doubt::HiddenStates),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_doubt_explains_one_direction_or_both() {
        let both = |number: i32| {
            let doubt = ReportedDoubt(number);
            (doubt.explains_too_high(), doubt.explains_too_low())
        };
        assert_eq!(both(v1::Doubt::HiddenIdentity.into()), (true, false));
        assert_eq!(both(v1::Doubt::UnplacedBlocks.into()), (false, true));
        assert_eq!(both(v1::Doubt::SilentClear.into()), (true, true));
        let unknown_value = 99;
        assert_eq!(both(unknown_value), (true, true));
        assert_eq!(ReportedDoubt(unknown_value).description(), "");
    }
}
