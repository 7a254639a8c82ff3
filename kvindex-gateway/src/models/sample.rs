//! Chooses the engines that are asked for their cards. Their number depends on the models, not on the engines.

use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use crate::fleet::{Condition, Engine};

/// Number of models of which an engine is asked. Further models are listed by name.
const MAX_MODELS: usize = 64;
/// Number of further engines. They add their adapters, and stand in for an engine that does not answer.
const MAX_FURTHER_ENGINES: usize = 16;

struct FurtherEngine {
    engine: Arc<Engine>,
    /// Whether the engines before it have all names that it is known to have.
    is_redundant: bool,
    /// Number of engines of its model before it.
    turn: usize,
}

/// Returns for each model its working engine with the longest context, and then some further engines.
/// O(engines × their names), and a sort.
pub(super) fn of(mut engines: Vec<Arc<Engine>>) -> Vec<Arc<Engine>> {
    engines.retain(|engine| engine.state.condition() != Condition::Unreachable);
    engines.sort_by_cached_key(|engine| {
        let is_doubtful = engine.is_withdrawn() || engine.state.condition() != Condition::Ready;
        (is_doubtful, Reverse(engine.model.longest_sequence()))
    });
    let mut sample = Vec::new();
    let mut further = Vec::new();
    let mut turns = HashMap::new();
    let mut names = HashSet::<&String>::new();
    for engine in &engines {
        let names_before = names.len();
        if let Some(served) = &engine.model.served {
            names.extend(served.names.iter().chain(&served.adapters));
        }
        let turn = turns.entry(&engine.model.indexed).or_insert(0);
        if *turn == 0 {
            sample.push(Arc::clone(engine));
        } else {
            further.push(FurtherEngine {
                engine: Arc::clone(engine),
                is_redundant: names.len() == names_before,
                turn: *turn,
            });
        }
        *turn += 1;
    }
    sample.sort_by(|one, other| one.model.indexed.cmp(&other.model.indexed));
    sample.truncate(MAX_MODELS);
    further.sort_by_key(|further| (further.is_redundant, further.turn));
    further.truncate(MAX_FURTHER_ENGINES);
    sample.extend(further.into_iter().map(|further| further.engine));
    sample
}
