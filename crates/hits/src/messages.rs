//! Converts the statistics' types to those of the API.

use kvindex_proto::v1;

use crate::{Bin, HitFinding, RateSource};

impl From<HitFinding> for v1::HitFinding {
    fn from(finding: HitFinding) -> Self {
        Self {
            cause: finding.cause.into(),
            alarm: finding.is_alarm,
            message: finding.message,
            remedy: finding.remedy.into(),
            repeats_loss: false,
        }
    }
}

impl From<RateSource> for v1::HitRateSource {
    fn from(source: RateSource) -> Self {
        match source {
            RateSource::Responses => Self::Responses,
            RateSource::Engines => Self::Engines,
            RateSource::Estimate => Self::Estimate,
            RateSource::LowerBound => Self::LowerBound,
            RateSource::Unknown => Self::Unknown,
        }
    }
}

impl From<Bin> for v1::TokenFate {
    fn from(bin: Bin) -> Self {
        match bin {
            Bin::Reused => Self::Reused,
            Bin::Unused => Self::Unused,
            Bin::AtChosen => Self::AtChosen,
            Bin::Pulled => Self::Pulled,
            Bin::PullPlanned => Self::PullPlanned,
            Bin::PullFailed => Self::PullFailed,
            Bin::Elsewhere => Self::Elsewhere,
            Bin::Unreported => Self::Unreported,
            Bin::Evicted => Self::Evicted,
            Bin::Cleared => Self::Cleared,
            Bin::NeverSeen => Self::NeverSeen,
            Bin::PartialBlock => Self::PartialBlock,
            Bin::NotQueried => Self::NotQueried,
            Bin::Unknown => Self::Unknown,
        }
    }
}
