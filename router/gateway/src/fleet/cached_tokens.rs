//! Decides whether a missing `cached_tokens` field means a cache miss, or that the engine does not
//! report hits.
//!
//! Engines differ by API. vLLM 0.35 always sends the field in the Responses API, but in the other
//! APIs only if started with a flag. SGLang's Messages API and older releases of both engines also
//! leave it out if it is 0. So a missing field means 0 only if the same engine has recently sent
//! the field in the same kind of response, and never with the value 0.

use kvindex_engines::Api;
use kvindex_resilience::ResponseForm;
use parking_lot::Mutex;

use super::Engine;

use crate::response::ResponseUsage;

/// Maximum number of consecutive responses without `cached_tokens` that count as cache misses.
/// After that, the engine has probably restarted without the flag that enables the field. If it
/// sends no KV events, nothing else reveals that restart.
const MAX_OMISSIONS: u32 = 8;

/// A class of responses that contain the same usage fields.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ResponseKind {
    pub(crate) api: Api,
    pub(crate) form: ResponseForm,
}

/// How an engine reports `cached_tokens` in one kind of response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Reporting {
    /// The engine sends the field even for a miss.
    Always,
    /// The engine has sent the field only for hits. `omissions` counts the responses without it
    /// since the last hit.
    OnlyHits { omissions: u32 },
}

/// The kinds of responses in which one engine has sent `cached_tokens` since its start.
#[derive(Debug, Default)]
pub(super) struct CachedTokenReports(Mutex<GenerationReports>);

#[derive(Debug, Default)]
struct GenerationReports {
    generation: u64,
    /// The observed behaviour for each kind of response. At most two entries per API.
    kinds: Vec<(ResponseKind, Reporting)>,
}

/// Returns the cached tokens of a response from `engine`, or `None` if the engine does not report
/// them. Call it once per response.
pub(crate) fn cached_tokens(
    engine: &Engine,
    kind: ResponseKind,
    usage: ResponseUsage,
) -> Option<u64> {
    let reports = &engine.state.cached_token_reports;
    reports.resolve(engine.generation, kind, usage)
}

impl CachedTokenReports {
    fn resolve(&self, generation: u64, kind: ResponseKind, usage: ResponseUsage) -> Option<u64> {
        let reports = &mut *self.0.lock();
        if reports.generation != generation {
            reports.generation = generation;
            reports.kinds.clear();
        }
        let known = reports.kinds.iter_mut().find(|(known, _)| *known == kind);
        let known = known.map(|(_, reporting)| reporting);
        if let Some(cached) = usage.cached {
            let shown = match cached {
                0 => Reporting::Always,
                _ => Reporting::OnlyHits { omissions: 0 },
            };
            match known {
                Some(Reporting::Always) => {}
                Some(reporting) => *reporting = shown,
                None => reports.kinds.push((kind, shown)),
            }
            return Some(cached);
        }
        if !usage.is_final || usage.tokens.is_none() {
            return None;
        }
        match known {
            Some(Reporting::OnlyHits { omissions }) if *omissions < MAX_OMISSIONS => {
                *omissions += 1;
                Some(0)
            }
            // The value is unknown: the engine has stopped reporting the field, or has never sent
            // it.
            _ => {
                reports.kinds.retain(|(known, _)| *known != kind);
                None
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use strum::VariantArray;

    const CHAT: ResponseKind = ResponseKind {
        api: Api::Chat,
        form: ResponseForm::Whole,
    };
    const WITHOUT: ResponseUsage = ResponseUsage {
        tokens: Some(90),
        cached: None,
        output: None,
        is_final: true,
    };

    /// Returns the state after an engine in generation 1 reported these values of `cached_tokens`.
    fn after(kind: ResponseKind, numbers: &[u64]) -> CachedTokenReports {
        let reports = CachedTokenReports::default();
        for &number in numbers {
            let cached = Some(number);
            let usage = ResponseUsage { cached, ..WITHOUT };
            assert_eq!(reports.resolve(1, kind, usage), cached);
        }
        reports
    }

    #[test]
    fn one_kind_of_response_says_nothing_about_another() {
        let forms = [ResponseForm::Whole, ResponseForm::Streamed];
        let api_kinds = |&api: &Api| forms.map(|form| ResponseKind { api, form });
        let kinds: Vec<_> = Api::VARIANTS.iter().flat_map(api_kinds).collect();
        for &reported in &kinds {
            for &kind in &kinds {
                let cached = after(reported, &[64]).resolve(1, kind, WITHOUT);
                let expected = (kind == reported).then_some(0);
                assert_eq!(cached, expected, "{kind:?} after {reported:?}");
            }
        }
    }

    #[test]
    fn only_a_final_usage_can_mean_a_miss() {
        let early = ResponseUsage {
            is_final: false,
            ..WITHOUT
        };
        let absent = ResponseUsage {
            tokens: None,
            ..WITHOUT
        };
        let reports = after(CHAT, &[64]);
        let cached = [early, absent, WITHOUT].map(|usage| reports.resolve(1, CHAT, usage));
        assert_eq!(cached, [None, None, Some(0)]);
    }

    #[test]
    fn engine_that_has_lost_its_flag_has_no_misses() {
        assert_eq!(after(CHAT, &[64]).resolve(2, CHAT, WITHOUT), None);
        // Without KV events, a restart of the engine does not change its generation.
        assert_eq!(after(CHAT, &[0, 64]).resolve(1, CHAT, WITHOUT), None);
        let reports = after(CHAT, &[64]);
        let misses = (0..100).filter_map(|_| reports.resolve(1, CHAT, WITHOUT));
        assert_eq!(misses.count(), MAX_OMISSIONS as usize);
    }
}
