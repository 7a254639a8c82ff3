//! Chooses the engines to query for model cards. The sample's size depends on the number of models,
//! not of engines.

use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use crate::fleet::{Condition, Engine};

/// Maximum number of models for which an engine is queried. Other models are listed by name only.
const MAX_MODELS: usize = 64;
/// Maximum number of additional engines to query. They contribute their adapters, and stand in for
/// an engine that does not answer.
const MAX_FURTHER_ENGINES: usize = 16;

struct FurtherEngine {
    engine: Arc<Engine>,
    /// Whether earlier engines already cover all of this engine's known names.
    is_redundant: bool,
    /// The engine's position among the engines of its model.
    turn: usize,
}

/// Returns each model's healthy engine with the longest context, followed by some additional
/// engines. O(engines × their names), plus a sort.
pub(super) fn choose_engines(mut engines: Vec<Arc<Engine>>) -> Vec<Arc<Engine>> {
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
