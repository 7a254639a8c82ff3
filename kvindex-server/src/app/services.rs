//! The parts of a node that answer calls. They need no socket, so the simulation runs them
//! unmodified.

use bytes::Bytes;
use futures_util::future::BoxFuture;
use kvindex_net::{RequestHandler, ServerTrust, Tasks};
use std::sync::Arc;

use super::StartError;
use crate::access::{Access, AccessMetrics};
use crate::api::{Api, Routes};
use crate::cluster::{Cluster, PeerHandler};
use crate::compat;
use crate::config::Config;
use crate::engines::Engines;
use crate::exchange::{Responder, query_samples};
use crate::node::Node;
use crate::schedule::{ModelKey, SchedulerState, Schedulers};

/// A node's API and its schedulers.
#[derive(Debug)]
pub struct Services {
    node: Arc<Node>,
    cluster: Arc<Cluster>,
    pub(super) access: Arc<Access>,
    pub(super) engines: Arc<Engines>,
    pub(super) schedulers: Arc<Schedulers>,
    pub(super) api: Arc<Api>,
}

impl Services {
    /// Creates the services, and spawns the tasks that probe shared KV-cache pools in `tasks`.
    ///
    /// # Errors
    /// Returns an error if the access file or the engines' key file cannot be used.
    pub fn new(
        config: &Config,
        node: &Arc<Node>,
        cluster: &Arc<Cluster>,
        engine_trust: ServerTrust,
        tasks: &mut Tasks,
    ) -> Result<Self, StartError> {
        let counters = AccessMetrics::new(node.metrics().net().refused_files().clone());
        node.metrics()
            .register_module(|registry| counters.register(registry));
        let access = Arc::new(Access::open(config, counters)?);
        node.stream_budget()
            .set_tenant_limits(Arc::clone(&access) as _);
        let engines = Arc::new(Engines::open_with_trust(config, engine_trust)?);
        let schedulers = Arc::new(Schedulers::new(Arc::clone(node), Arc::clone(cluster)));
        let api = Arc::new(Api::new(
            config,
            Arc::clone(node),
            Arc::clone(cluster),
            Arc::clone(&schedulers),
            Arc::clone(&access),
            Arc::clone(&engines),
            compat::calls(&config.dialects),
            tasks,
        ));
        Ok(Self {
            node: Arc::clone(node),
            cluster: Arc::clone(cluster),
            access,
            engines,
            schedulers,
            api,
        })
    }

    /// Returns the tasks that call other nodes, with their names. The caller must run them. None of
    /// them returns.
    #[must_use]
    pub fn tasks(&self) -> Vec<(&'static str, BoxFuture<'static, ()>)> {
        let samples = query_samples::run(Arc::clone(&self.node), Arc::clone(&self.cluster));
        let mut tasks = self.schedulers.tasks();
        tasks.push(("sampled queries", Box::pin(samples)));
        tasks
    }

    /// Returns a handler for the calls of clients. Each request needs a
    /// [`kvindex_net::ConnectionInfo`] as an extension.
    #[must_use]
    pub fn request_handler(&self) -> Arc<dyn RequestHandler> {
        Arc::new(Routes::public(&self.api, compat::router(&self.api)))
    }

    /// Returns the state of this node's scheduler for a model; `None` if this node has received no
    /// call for that model.
    #[must_use]
    pub fn scheduler_state(&self, tenant: &str, model: &str) -> Option<SchedulerState> {
        Some(self.schedulers.existing(&model_key(tenant, model))?.state())
    }

    /// Returns true if, as far as this node knows, it is the node that schedules the model's
    /// requests.
    #[must_use]
    pub fn schedules(&self, tenant: &str, model: &str) -> bool {
        self.schedulers
            .is_scheduling_node(&model_key(tenant, model))
    }
}

fn model_key(tenant: &str, model: &str) -> ModelKey {
    ModelKey {
        tenant: tenant.to_owned(),
        model: model.to_owned(),
    }
}

/// Handles the messages of other nodes.
impl PeerHandler for Services {
    fn handle(&self, request: Bytes) -> BoxFuture<'_, Bytes> {
        let responder = Responder {
            node: &self.node,
            schedulers: &*self.schedulers,
        };
        Box::pin(async move { self.cluster.handle(request, &responder).await })
    }
}
