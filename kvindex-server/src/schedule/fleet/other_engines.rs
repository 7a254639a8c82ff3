//! Engines that callers name but that are not registered workers. Their caches are unknown, but
//! their load is tracked.

use hashbrown::HashMap;
use kvindex_scheduler::{EngineId, Scheduler};
use std::sync::Arc;
use std::time::Duration;

use crate::access::Claimant;
use crate::schedule::messages::{CandidateError, EngineName};

/// Maximum number of unregistered engines per model. A caller may add one only while it owns fewer
/// entries than remain free, so it can use at most half.
const MAX_OTHER_ENGINES: usize = 8192;
/// Idle time after which a name is removed. A conversation's next turn usually arrives sooner.
const UNUSED_TIME: Duration = Duration::from_secs(300);

/// The name and id of an unregistered engine. The id is not reused while a clone of the `Arc`
/// exists.
#[derive(Debug)]
pub(crate) struct OtherEngine {
    pub(crate) id: EngineId,
    pub(crate) name: EngineName,
}

#[derive(Debug, Default)]
pub(crate) struct OtherEngines {
    by_name: HashMap<EngineName, OtherEntry>,
}

#[derive(Debug)]
struct OtherEntry {
    engine: Arc<OtherEngine>,
    /// The caller that added the engine.
    claimant: Claimant,
    used_at: Duration,
}

impl OtherEntry {
    fn is_in_use(&self, scheduler: &Scheduler) -> bool {
        Arc::strong_count(&self.engine) > 1 || scheduler.load(self.engine.id).requests > 0
    }
}

impl OtherEngines {
    pub(crate) fn get(&self, name: &EngineName) -> Option<EngineId> {
        Some(self.by_name.get(name)?.engine.id)
    }

    /// Returns an engine for each name, assigning ids to new names.
    ///
    /// Once a caller has used up its share, its new names reuse the ids of its unused ones. With
    /// fresh ids, the scheduler's tables would grow with the rate at which the caller invents
    /// names.
    pub(crate) fn number(
        &mut self,
        scheduler: &mut Scheduler,
        now: Duration,
        claimant: &Claimant,
        names: &[EngineName],
    ) -> Result<Vec<Arc<OtherEngine>>, CandidateError> {
        let known: Vec<_> = names
            .iter()
            .filter_map(|name| self.touch(name, now))
            .collect();
        if known.len() == names.len() {
            return Ok(known);
        }
        let own = || {
            self.by_name
                .values()
                .filter(|entry| entry.claimant == *claimant)
        };
        let mut own_count = own().count();
        // The names of this call count as in use, because `known` holds their `Arc`s.
        let unused = own().filter(|entry| !entry.is_in_use(scheduler));
        let mut spare: Vec<_> = unused
            .map(|entry| (entry.used_at, Arc::clone(&entry.engine)))
            .collect();
        spare.sort_unstable_by_key(|(used_at, engine)| (*used_at, engine.id));
        let mut spare = spare.into_iter().map(|(_, engine)| engine);

        let mut engines = Vec::with_capacity(names.len());
        for name in names {
            if let Some(engine) = self.touch(name, now) {
                engines.push(engine);
                continue;
            }
            let id = if own_count < MAX_OTHER_ENGINES - self.by_name.len() {
                own_count += 1;
                scheduler.add_engine(now)
            } else {
                let limit = own_count;
                let oldest = spare
                    .next()
                    .ok_or(CandidateError::TooManyOthers { limit })?;
                self.by_name.remove(&oldest.name);
                scheduler.record_restart(now, oldest.id);
                oldest.id
            };
            let engine = Arc::new(OtherEngine {
                id,
                name: name.clone(),
            });
            let entry = OtherEntry {
                engine: Arc::clone(&engine),
                claimant: claimant.clone(),
                used_at: now,
            };
            self.by_name.insert(name.clone(), entry);
            engines.push(engine);
        }
        Ok(engines)
    }

    fn touch(&mut self, name: &EngineName, now: Duration) -> Option<Arc<OtherEngine>> {
        let entry = self.by_name.get_mut(name)?;
        entry.used_at = now;
        Some(Arc::clone(&entry.engine))
    }

    /// Removes the engines that have been unused for `UNUSED_TIME`. O(names).
    pub(crate) fn forget_unused(&mut self, scheduler: &mut Scheduler, now: Duration) {
        self.by_name.retain(|_, entry| {
            if entry.is_in_use(scheduler) {
                entry.used_at = now;
            }
            let is_kept = now < entry.used_at + UNUSED_TIME;
            if !is_kept {
                scheduler.remove_engine(now, entry.engine.id);
            }
            is_kept
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHARE: usize = MAX_OTHER_ENGINES / 2;

    fn names(prefix: &str, count: usize) -> Vec<EngineName> {
        let name = |number| EngineName {
            name: format!("{prefix}-{number}"),
            dp_rank: 0,
        };
        (0..count).map(name).collect()
    }

    fn claimant(token: &str) -> Claimant {
        Claimant {
            token: Some(token.into()),
            ..Claimant::default()
        }
    }

    #[test]
    fn invented_names_take_neither_more_numbers_nor_those_in_use() {
        let mut scheduler = Scheduler::default();
        let mut others = OtherEngines::default();
        let mut number = |token: &str, names: &[EngineName]| {
            others.number(&mut scheduler, Duration::ZERO, &claimant(token), names)
        };
        let in_use = number("flood", &names("real", 10)).unwrap();
        for round in 0..5 {
            let invented = number("flood", &names(&format!("round{round}"), SHARE - 10)).unwrap();
            assert!(
                invented
                    .iter()
                    .all(|engine| (10..SHARE).contains(&engine.id.index()))
            );
        }
        let refused = number("flood", &names("more", SHARE));
        assert_eq!(
            refused.err(),
            Some(CandidateError::TooManyOthers { limit: SHARE })
        );
        assert!(number("gateway", &names("pod", 1000)).is_ok());
        for engine in in_use {
            assert_eq!(others.get(&engine.name), Some(engine.id));
        }
    }

    #[test]
    fn name_is_forgotten_only_when_it_has_been_unused_for_a_while() {
        let mut scheduler = Scheduler::default();
        let mut others = OtherEngines::default();
        let names = names("pod", 1);
        let in_use = others.number(&mut scheduler, Duration::ZERO, &claimant("a"), &names);
        others.forget_unused(&mut scheduler, 2 * UNUSED_TIME);
        drop(in_use);
        others.forget_unused(&mut scheduler, 2 * UNUSED_TIME + UNUSED_TIME / 2);
        assert!(others.get(&names[0]).is_some());
        others.forget_unused(&mut scheduler, 3 * UNUSED_TIME);
        assert_eq!(others.get(&names[0]), None);
    }
}
