//! Selects the data-parallel rank that a stream follows. Each rank should publish on its own port.
//! If several ranks share one, each with its own numbering, their batches are distinguished by the
//! rank that they contain.

use kvindex_core::DpRank;

use super::StreamTask;
use crate::decode::parse_rank;
use crate::decode::snapshot::split_publisher;
use crate::warnings::Warning;

/// The rank that a stream follows: the first one received, until the stream's own rank is received.
#[derive(Debug)]
pub(super) struct RankFilter {
    own: DpRank,
    followed: Option<DpRank>,
}

/// The rank that a batch comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SourceRank {
    /// The followed rank.
    Followed,
    /// The stream's own rank, which replaces the rank followed so far.
    SwitchedToOwn,
    /// A rank that is not followed.
    Other(DpRank),
}

impl StreamTask {
    /// Returns true if a batch comes from the followed rank. Batches of other ranks are counted and
    /// must be skipped.
    pub(super) fn is_followed(&mut self, payload: &[u8]) -> bool {
        let origin = self.ranks.origin(payload);
        let stream = &self.source.stream;
        let endpoint = &self.source.endpoint;
        if let SourceRank::Other(rank) = origin {
            self.shared.counters.another_rank.add(1);
            if self.status.warnings.add(Warning::SeveralRanks) {
                tracing::warn!(%stream, endpoint, rank = rank.0, "several dp ranks publish on one port; skipping this one");
            }
            return false;
        }
        if let Some(rank) = self.ranks.substitute() {
            self.shared.counters.another_rank.add(1);
            if self.status.warnings.add(Warning::AnotherRank) {
                tracing::warn!(%stream, endpoint, rank = rank.0, "the engine publishes another dp rank; following it");
            }
        }
        if origin == SourceRank::SwitchedToOwn {
            self.status.warnings.clear();
            self.status.mark_unverified();
            self.buffer.replaced();
        }
        true
    }
}

impl RankFilter {
    pub(super) fn new(own: DpRank) -> Self {
        Self {
            own,
            followed: None,
        }
    }

    /// Returns the rank that a batch comes from. A payload without a rank, or one that cannot be
    /// read, counts as the followed rank's.
    pub(super) fn origin(&mut self, payload: &[u8]) -> SourceRank {
        // Fast path that avoids scanning the events: only the publisher's id may follow the rank, so
        // a rank below 256 is the last byte before it. The marker 0xcd starts a two-byte rank.
        let (before_id, _) = split_publisher(payload);
        if let (Some(DpRank(followed)), [.., marker, _, last]) = (self.followed, before_id)
            && followed == u32::from(*last)
            && *marker != 0xcd
        {
            return SourceRank::Followed;
        }
        let Some(named) = parse_rank(payload) else {
            return SourceRank::Followed;
        };
        match self.followed {
            Some(followed) if followed == named => SourceRank::Followed,
            Some(_) if named != self.own => SourceRank::Other(named),
            before => {
                self.followed = Some(named);
                if before.is_some() {
                    SourceRank::SwitchedToOwn
                } else {
                    SourceRank::Followed
                }
            }
        }
    }

    /// Returns true if a payload names a rank that the stream does not follow.
    pub(super) fn is_foreign(&self, payload: &[u8]) -> bool {
        parse_rank(payload).is_some_and(|named| named != self.followed.unwrap_or(self.own))
    }

    /// Returns the rank that is followed instead of the stream's own.
    fn substitute(&self) -> Option<DpRank> {
        self.followed.filter(|followed| *followed != self.own)
    }

    /// Forgets a rank that was followed instead of the stream's own, because the new connection may
    /// be to another engine.
    pub(super) fn connection_changed(&mut self) {
        self.followed = self.followed.filter(|followed| *followed == self.own);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An empty batch, `[0, [], rank]`.
    fn batch(rank: u32) -> Vec<u8> {
        rmp_serde::to_vec(&(0, [0; 0], rank)).unwrap()
    }

    fn origins(ranks: &mut RankFilter, named: &[u32]) -> Vec<SourceRank> {
        named
            .iter()
            .map(|rank| ranks.origin(&batch(*rank)))
            .collect()
    }

    #[test]
    fn own_rank_is_followed_if_several_share_a_port() {
        use SourceRank::{Followed, Other, SwitchedToOwn};
        for own in [0, 1, 127, 128, 255, 256, 1000] {
            let one = own + 1;
            let two = own + 256;
            let mut ranks = RankFilter::new(DpRank(own));
            let found = origins(&mut ranks, &[own, one, own, two, own]);
            assert_eq!(
                found,
                [
                    Followed,
                    Other(DpRank(one)),
                    Followed,
                    Other(DpRank(two)),
                    Followed
                ]
            );
            ranks.connection_changed();
            assert_eq!(
                origins(&mut ranks, &[one, own]),
                [Other(DpRank(one)), Followed]
            );
            // Until the stream's own rank is received, the first one is followed.
            let mut late = RankFilter::new(DpRank(own));
            assert_eq!(
                origins(&mut late, &[one, two, one]),
                [Followed, Other(DpRank(two)), Followed]
            );
            assert_eq!(late.substitute(), Some(DpRank(one)));
            assert_eq!(
                origins(&mut late, &[own, one]),
                [SwitchedToOwn, Other(DpRank(one))]
            );
            assert_eq!(late.substitute(), None);
        }
    }

    #[test]
    fn substitute_rank_may_change_after_a_reconnect() {
        let mut ranks = RankFilter::new(DpRank(0));
        assert_eq!(origins(&mut ranks, &[3, 3]), [SourceRank::Followed; 2]);
        ranks.connection_changed();
        assert_eq!(origins(&mut ranks, &[2, 2]), [SourceRank::Followed; 2]);
    }

    #[test]
    fn batch_without_a_rank_belongs_to_the_followed_rank() {
        let mut ranks = RankFilter::new(DpRank(1));
        let nameless: [&[u8]; 5] = [
            b"",
            b"\x92\x00\x90",
            b"\x93\x00\x90\xc0",
            b"\xc1",
            b"{\"rank\": 0}",
        ];
        assert!(
            nameless
                .iter()
                .all(|payload| ranks.origin(payload) == SourceRank::Followed)
        );
        assert_eq!(origins(&mut ranks, &[1]), [SourceRank::Followed]);
        assert!(
            nameless
                .iter()
                .all(|payload| ranks.origin(payload) == SourceRank::Followed)
        );
    }
}
