//! Finds the engines that can serve a request: they have its model, and are neither drained, asleep nor failing.

use kvindex_engines::{MAX_MODEL_BYTES, ModelSelection, select_model};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use super::Pipeline;
use super::request::ClientRequest;
use crate::fleet::{Backend, Condition};
use crate::refusal::Refusal;
use kvindex_scheduler::Role;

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
        let owner = request.owner.as_ref().map(|(address, _)| address);
        let has_owner = retain_if_any(engines, |engine| Some(&engine.address.authority) == owner);
        // SGLang's generate call names its adapter here.
        let adapter = request
            .body
            .as_ref()
            .and_then(|body| body.raw("lora_path"))
            .filter(|json| json.len() <= MAX_MODEL_BYTES);
        if let Some(adapter) = adapter.and_then(|json| serde_json::from_slice::<String>(json).ok())
        {
            retain_if_any(engines, |engine| {
                engine
                    .model
                    .served
                    .as_ref()
                    .is_some_and(|it| it.adapters.contains(&adapter))
            });
        }
        // A stored response is nowhere else, so its engine serves it also while it is drained.
        engines.retain(|engine| {
            (has_owner || !engine.is_drained) && engine.state.condition() != Condition::Asleep
        });
        if engines.is_empty() {
            return Err(Refusal::no_endpoints(
                "all engines for this request are drained or asleep",
            ));
        }
        let (mut prefill, mut decoding): (Vec<_>, _) = std::mem::take(engines)
            .into_iter()
            .partition(|engine| engine.role == Role::Prefill);
        retain_if_any(&mut decoding, is_reachable);
        prefill.retain(|engine| request.api.is_ok() && is_reachable(engine));
        // All prefill engines may go, because a decode engine can compute the prompt.
        let max_decoding = decoding.len() / 2;
        let max_prefill = usize::midpoint(decoding.len(), prefill.len());
        *engines = [
            without_failing(decoding, max_decoding),
            without_failing(prefill, max_prefill),
        ]
        .concat();
        Ok(selection)
    }
}

fn is_reachable(engine: &Backend) -> bool {
    engine.state.condition() != Condition::Unreachable
}

/// Keeps the preferred engines, or all if there is none. Returns true if there is one.
fn retain_if_any(engines: &mut Vec<Arc<Backend>>, is_preferred: impl Fn(&Backend) -> bool) -> bool {
    let preferred = Vec::from_iter(
        engines
            .iter()
            .filter(|engine| is_preferred(engine))
            .cloned(),
    );
    let has_any = !preferred.is_empty();
    if has_any {
        *engines = preferred;
    }
    has_any
}

/// Removes at most `limit` engines: first those that have failed longest, then those with an open trial.
fn without_failing(mut engines: Vec<Arc<Backend>>, limit: usize) -> Vec<Arc<Backend>> {
    let now = Instant::now();
    let out_since = |engine: &Arc<Backend>| match engine.state.condition() {
        Condition::Failing { since, .. } => Some((since, Arc::as_ptr(engine))),
        Condition::OnTrial if engine.state.has_open_trial() => Some((now, Arc::as_ptr(engine))),
        _ => None,
    };
    let by_age = BTreeSet::from_iter(engines.iter().filter_map(out_since));
    let removed = BTreeSet::from_iter(by_age.into_iter().take(limit).map(|(_, engine)| engine));
    engines.retain(|engine| !removed.contains(&Arc::as_ptr(engine)));
    engines
}
