//! Connects the public listener's overload gate to the node's concurrency limit, which alone decides
//! whether the node is overloaded.

use kvindex_net::{OverloadGate, ServerLoad};
use std::sync::Arc;

use super::Api;
use super::error::ApiError;
use crate::access::NoTurn;

/// New connections that may await their first answer, for each core: twice its turns.
const PLACES_PER_CORE: usize = 4;

/// Returns the gate of a node that runs queries on `cores` threads.
pub(crate) fn overload_gate(api: &Arc<Api>, cores: usize) -> OverloadGate {
    let error = ApiError::from(NoTurn::Overloaded).to_json();
    OverloadGate::new(Arc::clone(api) as _, PLACES_PER_CORE * cores, &error)
}

impl ServerLoad for Api {
    fn is_overloaded(&self) -> bool {
        self.limiter.is_overloaded()
    }

    fn record_refusal(&self) {
        self.limiter.record_early_refusal();
        self.record_overload();
    }
}
