//! The part of a client's state that only the feature `schedule` needs.

mod ids;
mod prefill_speeds;
pub(crate) mod waiting;

use kvindex_net::Tasks;
use std::sync::Arc;

use crate::balancer::Balancer;
use crate::config::ClientConfig;
use crate::reports::Reports;
use ids::Ids;
use prefill_speeds::PrefillSpeeds;
use waiting::WaitLists;

/// The state that a client's scheduled requests share.
#[derive(Debug)]
pub(crate) struct ScheduleState {
    pub(crate) wait_lists: Arc<WaitLists>,
    pub(crate) ids: Ids,
    pub(crate) prefill_speeds: PrefillSpeeds,
}

impl ScheduleState {
    /// Creates the state, and adds the task that polls for the decisions about waiting requests.
    pub(crate) fn start(
        config: &ClientConfig,
        balancer: &Arc<Balancer>,
        reports: &Arc<Reports>,
        tasks: &mut Tasks,
    ) -> Self {
        let ids = Ids::new(config.id_seed);
        let wait_lists = Arc::new(WaitLists::new(ids.next()));
        let polling = waiting::run(
            Arc::clone(&wait_lists),
            Arc::clone(reports),
            Arc::clone(balancer),
            config.clone(),
        );
        tasks.spawn("polls of waiting requests", polling);
        Self {
            wait_lists,
            ids,
            prefill_speeds: PrefillSpeeds::default(),
        }
    }
}
