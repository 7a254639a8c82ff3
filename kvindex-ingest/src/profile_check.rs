//! Checks whether an engine hashes its blocks as configured in its hash profile. With a wrong
//! profile, queries that use engine hashes computed from it never match, and nothing else reveals
//! the cause. So after each engine start, the hashes of the first blocks are recomputed from their
//! events' content, and compared with the engine's.
//!
//! A stream whose hashes differ stays live, because its matches by tokens are still correct. The
//! check does not search for the right profile: that would find the algorithm but not a seed, and
//! would hide a wrong registration that clients rely on. Pushed events are not checked.

use kvindex_core::internal::mirror::{Comparison, Difference, HashProfile, ProfileRelease};
use kvindex_core::{BlockStored, EventBatch, KvEvent, StreamId};

use crate::subscription::Subscription;

/// Result of comparing a stream's hashes with its hash profile.
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    Default,
    strum::FromRepr,
    strum::IntoStaticStr,
    strum::VariantArray,
)]
#[strum(serialize_all = "snake_case")]
pub enum HashCheck {
    /// There is no profile, or no event so far contained everything that its hashes cover.
    #[default]
    Unchecked,
    /// The hashes match the profile.
    Matches,
    /// The hashes differ from the profile.
    Differs,
}

impl HashCheck {
    /// Returns the state's name in metrics and logs.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// Number of blocks compared per event. A single equal hash confirms the profile, because 64 equal
/// bits are no coincidence. Waiting for more could take forever, because a first block that many
/// prompts share is announced only once.
const BLOCKS_PER_EVENT: usize = 8;

/// Number of events to compare per kind: plain, and keyed (with a salt, images or the like). One
/// event is not enough: the hash input of keyed events changed between engine releases, and a wrong
/// SGLang hash format may show in only a few plain events.
const EVENTS_PER_KIND: usize = 64;

/// Number of inconclusive hash differences (which alone do not prove the profile wrong) that count
/// as a mismatch if no hash has matched yet. It is low, so that a wrong profile is detected soon; a
/// later matching hash reverts the result.
const MISMATCH_THRESHOLD: usize = 4;

/// State of the hash profile check for one stream.
#[derive(Debug)]
pub(super) struct ProfileCheck {
    profile: HashProfile,
    release: ProfileRelease,
    state: HashCheck,
    plain_events: usize,
    keyed_events: usize,
    differences: usize,
    /// Whether a conclusive difference proved the profile wrong.
    proven_wrong: bool,
}

/// A state change of the hash profile check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct CheckUpdate {
    pub(super) state: HashCheck,
    /// The block difference that caused the change, if any.
    pub(super) difference: Option<Difference>,
}

fn profile_release(source: &Subscription) -> ProfileRelease {
    match source.profile.version {
        Some(_) => ProfileRelease::Known,
        None => ProfileRelease::Assumed,
    }
}

impl ProfileCheck {
    pub(super) fn new(profile: HashProfile, release: ProfileRelease) -> Self {
        let state = HashCheck::Unchecked;
        Self {
            profile,
            release,
            state,
            plain_events: 0,
            keyed_events: 0,
            differences: 0,
            proven_wrong: false,
        }
    }

    /// Returns the check of a subscription's hash profile, if it has one.
    pub(super) fn for_subscription(source: &Subscription) -> Option<Self> {
        Some(Self::new(source.hash_profile?, profile_release(source)))
    }

    /// Takes over whether the engine's release is known. The result so far stays, because a shared
    /// first block may never be announced again.
    pub(super) fn set_release(&mut self, source: &Subscription) {
        self.release = profile_release(source);
    }

    /// Starts over, because a restarted engine may use another hash seed.
    pub(super) fn restart(&mut self) {
        *self = Self::new(self.profile, self.release);
    }

    /// Checks a batch. Returns a verdict if the state changed. Once enough events were compared,
    /// nothing is hashed.
    pub(super) fn check_batch(&mut self, batch: &EventBatch) -> Option<CheckUpdate> {
        let seen_enough = self.plain_events.min(self.keyed_events) >= EVENTS_PER_KIND
            && self.state == HashCheck::Matches;
        if seen_enough || self.proven_wrong {
            return None;
        }
        let before = self.state;
        for event in &batch.events {
            if let KvEvent::BlockStored(stored) = event
                && self.should_compare(stored)
                && let Some(compared) = self.profile.compare(stored, self.release, BLOCKS_PER_EVENT)
            {
                let previous = self.state;
                self.record(&compared);
                if self.state != previous && self.state == HashCheck::Differs {
                    return Some(CheckUpdate {
                        state: self.state,
                        difference: compared.difference,
                    });
                }
            }
        }
        (self.state != before).then_some(CheckUpdate {
            state: self.state,
            difference: None,
        })
    }

    fn should_compare(&self, stored: &BlockStored) -> bool {
        let keyed = !stored.extra_keys.is_empty()
            || stored.cache_salt.is_some()
            || !stored.lookahead.is_empty();
        let seen = if keyed {
            self.keyed_events
        } else {
            self.plain_events
        };
        seen < EVENTS_PER_KIND || self.state != HashCheck::Matches
    }

    fn record(&mut self, compared: &Comparison) {
        let seen = if compared.keyed {
            &mut self.keyed_events
        } else {
            &mut self.plain_events
        };
        *seen += 1;
        if compared.equal > 0 {
            self.state = HashCheck::Matches;
        }
        if let Some(difference) = compared.difference {
            self.differences += 1;
            self.proven_wrong |= difference.conclusive;
            let likely_wrong =
                self.state == HashCheck::Unchecked && self.differences >= MISMATCH_THRESHOLD;
            if self.proven_wrong || likely_wrong {
                self.state = HashCheck::Differs;
            }
        }
    }
}

impl CheckUpdate {
    /// Logs the verdict.
    pub(super) fn log(&self, stream: &StreamId) {
        let hash_check = self.state.name();
        let Some(Difference {
            expected,
            announced,
            ..
        }) = self.difference
        else {
            tracing::info!(%stream, hash_check, "the engine's block hashes match its hash_profile");
            return;
        };
        tracing::warn!(
            %stream,
            hash_check,
            %expected,
            %announced,
            "the engine's block hashes differ from its hash_profile: queries by hashes of that profile find \
             nothing here; check algorithm, hash_seed (PYTHONHASHSEED) and engine_version"
        );
    }
}

#[cfg(test)]
#[path = "profile_check_test.rs"]
mod tests;
