//! The client, its parts and its background tasks. The calls are in the other modules.

use kvindex_net::Tasks;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use crate::balancer::Balancer;
use crate::channel::Transport;
use crate::config::ClientConfig;
use crate::deliveries::FlushError;
use crate::error::ConnectError;
use crate::reports::{self, Reports};
#[cfg(feature = "schedule")]
use crate::schedule_state::ScheduleState;
use crate::stats::ClientStats;

/// A client of one node or of several nodes of a cluster. Clones share the connections: create one
/// client and clone it.
///
/// The [crate's first page](crate) says which call to use. The client's background tasks stop when
/// its last clone and its last `Reservation` are dropped.
#[derive(Debug, Clone)]
pub struct Client {
    pub(crate) parts: Arc<ClientParts>,
    pub(crate) config: Arc<ClientConfig>,
}

/// State shared by the clones of a client. Dropping it stops the background tasks.
#[derive(Debug)]
pub(crate) struct ClientParts {
    balancer: Arc<Balancer>,
    reports: Arc<Reports>,
    #[cfg(feature = "schedule")]
    pub(crate) scheduling: ScheduleState,
    /// Whether the application has ever called `served`. If so, each query notifies the node to
    /// expect a report of which worker served the request.
    pub(crate) has_routes: AtomicBool,
    tasks: Tasks,
}

impl Client {
    /// Creates a client. It connects at the first call and reconnects when a connection is lost;
    /// connecting counts towards that call's deadline. To connect before the first routing call,
    /// call [`Client::tokenize`] or [`Client::list_workers`]. With several nodes, readiness probes
    /// connect to each of them immediately.
    ///
    /// It starts a few tasks on the current tokio runtime, and does not wait for the network.
    ///
    /// ```
    /// use kvindex_client::{Client, ClientConfig};
    ///
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), kvindex_client::ConnectError> {
    /// let client = Client::connect(ClientConfig::from_servers(["127.0.0.1:9590", "127.0.0.1:9591"]))?;
    /// assert_eq!(client.stats().endpoints.len(), 2);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// If no address is given or one is invalid, a limit is zero, the token file or the
    /// certificates cannot be used, or the function is called outside of a tokio runtime. An
    /// unreachable node is not an error.
    pub fn connect(config: ClientConfig) -> Result<Self, ConnectError> {
        Self::start(config, None)
    }

    pub(crate) fn start(
        config: ClientConfig,
        transport: Option<&Arc<dyn Transport>>,
    ) -> Result<Self, ConnectError> {
        config.check_limits()?;
        let config = config.with_urls()?;
        let mut tasks = Tasks::default();
        let balancer = Balancer::start(&config, transport, &mut tasks)?;
        let reports = Arc::new(Reports::default());
        let sending = reports::run(
            Arc::clone(&reports),
            Arc::clone(&balancer),
            config.progress_timeout,
        );
        tasks.spawn("reports", sending);
        let parts = ClientParts {
            #[cfg(feature = "schedule")]
            scheduling: ScheduleState::start(&config, &balancer, &reports, &mut tasks),
            balancer,
            reports,
            has_routes: false.into(),
            tasks,
        };
        Ok(Self {
            parts: Arc::new(parts),
            config: Arc::new(config),
        })
    }

    /// Waits until a background task has ended or panicked, and returns its name.
    pub(crate) async fn failed_task(&self) -> &'static str {
        self.parts.tasks.failed().await.task
    }

    /// Waits until each report made before this call has been accepted by a node or is lost.
    ///
    /// The reports are those of [`served`](Self::served), [`report`](Self::report) and each
    /// `Reservation`, from this client and its clones. They are sent in the background, so a
    /// process that exits at once loses them. Call this when a router shuts down, after its last
    /// request has ended:
    ///
    /// ```no_run
    /// # async fn shut_down(client: kvindex_client::Client) {
    /// if let Err(error) = client.flush().await {
    ///     eprintln!("{error}");
    /// }
    /// # }
    /// ```
    ///
    /// The wait always ends, because it adds no retries and ignores reports that are made after
    /// this future is first polled. If no node answers, it takes about four times the [progress
    /// timeout](crate::ClientConfig::with_progress_timeout).
    ///
    /// In a cluster, the node that accepts a report may have to pass it on to another one. A
    /// failure of that second step is not detected.
    ///
    /// # Errors
    /// Returns an error if a report was lost since the previous flush returned, or since the client
    /// was created. This includes losses before the call, and losses of later reports during the
    /// wait. The periodic renewal of an unchanged reservation does not count as a report, so a
    /// failed renewal causes an error only if it was sent together with a report.
    ///
    /// # Cancel safety
    /// Dropping the future changes nothing: the reports are still sent, and the next flush returns
    /// their loss.
    pub async fn flush(&self) -> Result<(), FlushError> {
        tokio::select! {
            biased;
            flushed = self.reports().flush() => flushed,
            // If the reporting task has died, the flush would never complete.
            _ = self.failed_task() => Err(FlushError::NotSent),
        }
    }

    /// Returns the statistics of this client and its clones: calls and response times for each
    /// endpoint, retries and hedged calls, and which endpoints are excluded and why.
    #[must_use]
    pub fn stats(&self) -> ClientStats {
        ClientStats {
            open_reservations: self.reports().open_count(),
            lost_reports: self.reports().lost_count(),
            ..self.balancer().stats()
        }
    }

    pub(crate) fn balancer(&self) -> &Balancer {
        &self.parts.balancer
    }

    pub(crate) fn reports(&self) -> &Reports {
        &self.parts.reports
    }
}
