//! Finds the engines that can serve a request: they have its model, and are neither drained, asleep nor failing.

use kvindex_engines::{ModelSelection, select_model};
use std::sync::Arc;

use super::Pipeline;
use super::request::ClientRequest;
use crate::choose::EngineRole;
use crate::fleet::{Backend, Condition};
use crate::refusal::Refusal;

impl Pipeline {
    /// Returns the engines for a request, least recently chosen first. `engines` are those that the front allows.
    pub(crate) fn candidates(
        request: &ClientRequest,
        engines: Vec<Arc<Backend>>,
    ) -> Result<ModelSelection<Arc<Backend>>, Refusal> {
        if engines.is_empty() {
            return Err(Refusal::no_endpoints("no engine is ready"));
        }
        let mut selection = select_model(engines, request.model.as_deref(), |engine| &engine.model)
            .map_err(|error| Refusal::new(404, "unknown_model", error.to_string()))?;
        let engines = &mut selection.engines;
        let is_owner = |engine: &Arc<Backend>| Some(&engine.address.authority) == request.owner.as_ref();
        if engines.iter().any(is_owner) {
            // In any condition, because all other engines would refuse the request.
            engines.retain(is_owner);
            return Ok(selection);
        }
        engines.retain(|engine| !engine.is_drained && engine.state.condition() != Condition::Asleep);
        if engines.is_empty() {
            return Err(Refusal::no_endpoints("all engines for this request are drained or asleep"));
        }
        let (mut prefill, decoding): (Vec<_>, _) =
            std::mem::take(engines).into_iter().partition(|engine| engine.role == EngineRole::Prefill);
        // Without a prefill engine, a decode engine computes the prompt.
        prefill.retain(|engine| request.api.is_ok() && engine.state.condition() != Condition::Unreachable);
        *engines = [without_failing(decoding), without_failing(prefill)].concat();
        Ok(selection)
    }
}

/// Removes the engines that accept no connections, and up to half of the others if they fail. Leaves at least one.
fn without_failing(mut engines: Vec<Arc<Backend>>) -> Vec<Arc<Backend>> {
    let is_reachable = |engine: &Arc<Backend>| engine.state.condition() != Condition::Unreachable;
    if engines.iter().any(is_reachable) {
        engines.retain(is_reachable);
    }
    // Those that have failed longest go first. An engine on trial takes one request at a time.
    let order_of_removal = |(position, engine): (usize, &Arc<Backend>)| match engine.state.condition() {
        Condition::Failing { since, .. } => Some((false, Some(since), position)),
        Condition::OnTrial if engine.state.has_open_trial() => Some((true, None, position)),
        _ => None,
    };
    let mut removed = Vec::from_iter(engines.iter().enumerate().filter_map(order_of_removal));
    removed.sort_unstable();
    removed.truncate(engines.len() / 2);
    removed.sort_unstable_by_key(|(.., position)| *position);
    for (.., position) in removed.into_iter().rev() {
        engines.remove(position);
    }
    engines
}
