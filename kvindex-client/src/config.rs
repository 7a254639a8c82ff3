//! Client configuration.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use kvindex_net::{NameOwner, tcp_connector};
use tonic::transport::Endpoint;

use crate::address::{Scheme, server_url};
use crate::channel::NodeChannel;
use crate::error::{self, ConnectError};
use crate::tls::{Certificates, Pem, Tls};
use crate::token::{Bearer, Token};

/// Default timeout of a routing call with a short prompt, for which a later answer costs more
/// latency than it saves.
pub const DEFAULT_ROUTING_TIMEOUT: Duration = Duration::from_millis(20);

/// Default timeout of admin calls.
pub const DEFAULT_ADMIN_TIMEOUT: Duration = Duration::from_secs(5);

/// Default timeout for reporting the progress of scheduled requests. A request's reservation
/// expires after 3 s without a report, which must cover the 1 s between reports plus two attempts.
const DEFAULT_PROGRESS_TIMEOUT: Duration = Duration::from_millis(500);

/// Default interval of readiness probes.
pub const DEFAULT_PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// Default limit for responses. A response lists every worker; gRPC's default of 4 MiB is too small
/// for large fleets.
const MAX_ANSWER_BYTES: usize = 64 << 20;

/// Timeout of one TCP connection attempt.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Idle time after which an HTTP/2 ping is sent, to detect nodes that vanished without closing the
/// connection.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(10);

/// Time to wait for the answer to an HTTP/2 ping.
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(5);

/// Upper limit for all configured times. Adding `Duration::MAX` to the current time would panic.
const MAX_DURATION: Duration = Duration::from_secs(24 * 3600);

/// When to send a routing call to a second node because the first one is slow (a hedged call). The
/// first answer is used. At most 5% of the calls are hedged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum Hedge {
    /// After the 95th percentile of recent response times; until that is known, after half the
    /// routing timeout.
    #[default]
    Adaptive,
    /// After this time.
    After(Duration),
    /// Never.
    Off,
}

/// Addresses, timeouts and credentials of a [`Client`](crate::Client).
///
/// ```
/// use kvindex_client::ClientConfig;
/// use std::time::Duration;
///
/// let config = ClientConfig::new("http://index:9590").with_routing_timeout(Duration::from_millis(50));
/// assert_eq!(config.server(), "http://index:9590");
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClientConfig {
    servers: Vec<String>,
    pub(crate) routing_timeout: Duration,
    pub(crate) admin_timeout: Duration,
    pub(crate) progress_timeout: Duration,
    pub(crate) max_answer_bytes: usize,
    pub(crate) hedge: Hedge,
    pub(crate) max_age: Duration,
    pub(crate) probe_interval: Duration,
    pub(crate) every_address: bool,
    /// Seed of the client's random ids, for simulations.
    pub(crate) id_seed: Option<u64>,
    token: Token,
    token_file: Option<PathBuf>,
    tls: Tls,
}

impl ClientConfig {
    /// Creates a configuration for one node, with default timeouts.
    ///
    /// The address is `host`, `host:port`, or a URL without a path. Without a scheme, the default
    /// port is 9590, and the client uses TLS if a [CA](Self::with_ca) is set.
    #[must_use]
    pub fn new(server: impl Into<String>) -> Self {
        Self::from_servers([server])
    }

    /// Creates a configuration for several nodes of one cluster. For each call the client draws two
    /// nodes and uses the one with the lower expected latency. Nodes that fail, report that they
    /// are not ready, or are behind are excluded while others are available.
    ///
    /// ```
    /// use kvindex_client::{ClientConfig, Hedge};
    /// use std::time::Duration;
    ///
    /// let config = ClientConfig::from_servers(["http://10.0.0.1:9590", "http://10.0.0.2:9590", "http://10.0.0.3:9590"])
    ///     .with_hedge(Hedge::After(Duration::from_millis(3)))
    ///     .with_max_age(Duration::from_secs(1));
    /// assert_eq!(config.servers().len(), 3);
    /// ```
    #[must_use]
    pub fn from_servers(servers: impl IntoIterator<Item = impl Into<String>>) -> Self {
        Self {
            servers: servers.into_iter().map(Into::into).collect(),
            routing_timeout: DEFAULT_ROUTING_TIMEOUT,
            admin_timeout: DEFAULT_ADMIN_TIMEOUT,
            progress_timeout: DEFAULT_PROGRESS_TIMEOUT,
            max_answer_bytes: MAX_ANSWER_BYTES,
            hedge: Hedge::default(),
            max_age: Duration::from_secs(2),
            probe_interval: DEFAULT_PROBE_INTERVAL,
            every_address: false,
            id_seed: None,
            token: Token::default(),
            token_file: None,
            tls: Tls::default(),
        }
    }

    /// Sets the shortest timeout of `match_prompt`, `match_batch` and `schedule`: 20 ms by default.
    ///
    /// A long prompt gets a quarter of its prefill time if that is more, up to 500 ms. A match
    /// assumes 20,000 tokens a second, so a prompt of 8,000 tokens gets 100 ms.
    #[must_use]
    pub fn with_routing_timeout(mut self, timeout: Duration) -> Self {
        self.routing_timeout = timeout.min(MAX_DURATION);
        self
    }

    /// Sets the timeout of all other calls, including `tokenize`: 5 s by default.
    #[must_use]
    pub fn with_admin_timeout(mut self, timeout: Duration) -> Self {
        self.admin_timeout = timeout.min(MAX_DURATION);
        self
    }

    /// Sets how long a node may take to accept the reports of `Reservation`s:
    /// 500 ms by default. After this timeout, the reports go to a second node. If it is longer than
    /// a second, one frozen node can make reservations expire.
    #[must_use]
    pub fn with_progress_timeout(mut self, timeout: Duration) -> Self {
        self.progress_timeout = timeout.min(MAX_DURATION);
        self
    }

    /// Sets the maximum size of a response, in bytes: 64 MiB by default.
    #[must_use]
    pub fn with_max_answer_bytes(mut self, bytes: usize) -> Self {
        self.max_answer_bytes = bytes;
        self
    }

    /// Sets when a routing call is also sent to a second node.
    #[must_use]
    pub fn with_hedge(mut self, hedge: Hedge) -> Self {
        self.hedge = match hedge {
            Hedge::After(after) => Hedge::After(after.min(MAX_DURATION)),
            other => other,
        };
        self
    }

    /// Sets the maximum age of answers, as given by their `freshness`. A node with older answers is
    /// excluded for one second, and the query is retried at another one. If all nodes are behind,
    /// the stale answer is returned. For a guarantee, set the query's `consistency`. The default
    /// is 2 s, so that the client leaves a node that is cut off from its cluster.
    #[must_use]
    pub fn with_max_age(mut self, age: Duration) -> Self {
        self.max_age = age;
        self
    }

    /// Sets the interval of readiness probes. Several nodes are probed all the time; a single node
    /// only while calls to it fail.
    #[must_use]
    pub fn with_probe_interval(mut self, interval: Duration) -> Self {
        self.probe_interval = interval;
        self
    }

    /// Treats each address of a host name as a node of its own, for example for a headless service.
    /// Names are resolved again every 10 s, and every second while a node is excluded. By default a
    /// name is one node, resolved for each new connection.
    #[must_use]
    pub fn with_every_address(mut self) -> Self {
        self.every_address = true;
        self
    }

    /// Sets the access token sent with every call. Surrounding white space, such as a trailing line
    /// break, is removed.
    #[must_use]
    pub fn with_token(mut self, token: impl Into<String>) -> Self {
        self.token = Token::new(token);
        self
    }

    /// Reads the access token from a file. The file is read again every 2 s, so that the token can
    /// be replaced while the client runs. The file takes precedence over a [`token`](Self::with_token).
    #[must_use]
    pub fn with_token_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.token_file = Some(path.into());
        self
    }

    pub(crate) fn bearer(&self) -> Result<Bearer, ConnectError> {
        match &self.token_file {
            Some(path) => Bearer::from_file(path.clone()),
            None => self.token.bearer(),
        }
    }

    pub(crate) fn certificates(&self) -> Result<Option<Certificates>, ConnectError> {
        self.tls
            .certificates()
            .map_err(|reason| ConnectError::Certificates { reason })
    }

    pub(crate) fn token_path(&self) -> Option<&Path> {
        self.token_file.as_deref()
    }

    /// Replaces all addresses with `server`.
    pub(crate) fn with_server(mut self, server: impl Into<String>) -> Self {
        self.servers = vec![server.into()];
        self
    }

    /// Sets the CA that signed the nodes' certificates, as PEM. Required for `https`.
    #[must_use]
    pub fn with_ca(mut self, pem: impl Into<Vec<u8>>) -> Self {
        self.tls.ca = Some(Pem::Bytes(pem.into()));
        self
    }

    /// Like [`with_ca`](Self::with_ca), but reads a file for each new connection, so that the CA
    /// can be replaced while the client runs. While the file is unusable, its last content stays in
    /// use, and the client logs a warning.
    #[must_use]
    pub fn with_ca_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.tls.ca = Some(Pem::File(path.into()));
        self
    }

    /// Sets the client certificate and its private key, as PEM.
    #[must_use]
    pub fn with_client_certificate(
        mut self,
        pem: impl Into<Vec<u8>>,
        key: impl Into<Vec<u8>>,
    ) -> Self {
        self.tls.identity = Some((Pem::Bytes(pem.into()), Pem::Bytes(key.into())));
        self
    }

    /// Like [`with_client_certificate`](Self::with_client_certificate), but reads files for each
    /// new connection. Use it in a program that may outlive its certificate.
    ///
    /// ```
    /// use kvindex_client::ClientConfig;
    ///
    /// let config = ClientConfig::new("https://kvindex:9590")
    ///     .with_ca_file("/etc/tls/ca.crt")
    ///     .with_client_certificate_files("/etc/tls/tls.crt", "/etc/tls/tls.key")
    ///     .with_token_file("/etc/kvindex/token");
    /// ```
    #[must_use]
    pub fn with_client_certificate_files(
        mut self,
        certificate: impl Into<PathBuf>,
        key: impl Into<PathBuf>,
    ) -> Self {
        self.tls.identity = Some((Pem::File(certificate.into()), Pem::File(key.into())));
        self
    }

    /// Sets the name expected in the node's certificate, if it differs from the host in the
    /// address.
    #[must_use]
    pub fn with_server_name(mut self, name: impl Into<String>) -> Self {
        self.tls.server_name = Some(name.into());
        self
    }

    /// Returns the first configured address.
    #[must_use]
    pub fn server(&self) -> &str {
        self.servers.first().map_or("", String::as_str)
    }

    /// Returns the configured addresses.
    #[must_use]
    pub fn servers(&self) -> &[String] {
        &self.servers
    }

    /// Rejects limits of zero. Other libraries read zero as "no limit", but here every call would
    /// fail.
    pub(crate) fn check_limits(&self) -> Result<(), ConnectError> {
        let limits = [
            ("routing_timeout", self.routing_timeout.is_zero()),
            ("admin_timeout", self.admin_timeout.is_zero()),
            ("progress_timeout", self.progress_timeout.is_zero()),
            ("probe_interval", self.probe_interval.is_zero()),
            ("max_answer_bytes", self.max_answer_bytes == 0),
        ];
        match limits.into_iter().find(|(_, is_zero)| *is_zero) {
            Some((setting, _)) => Err(ConnectError::Zero { setting }),
            None => Ok(()),
        }
    }

    /// Replaces all addresses by complete URLs.
    pub(crate) fn with_urls(mut self) -> Result<Self, ConnectError> {
        for server in &mut self.servers {
            let scheme = if self.tls.is_unset() {
                Scheme::Http
            } else {
                Scheme::Https
            };
            *server = server_url(server, scheme)?;
        }
        Ok(self)
    }

    /// Creates a lazy connection to `server`, or to its address `at`.
    pub(crate) fn channel(
        &self,
        server: &str,
        at: Option<SocketAddr>,
        certificates: Option<&Certificates>,
    ) -> Result<NodeChannel, ConnectError> {
        let refuse = |reason: &str| ConnectError::Address {
            server: server.to_owned(),
            reason: reason.to_owned(),
        };
        let read = |address: String| {
            Endpoint::from_shared(address).map_err(|error| refuse(&error::root_cause(&error)))
        };
        let named = read(server.to_owned())?;
        let scheme = named.uri().scheme_str().unwrap_or_default();
        if scheme == "http" && !self.tls.is_unset() {
            return Err(refuse("certificates can be used with https:// only"));
        }
        if tokio::runtime::Handle::try_current().is_err() {
            return Err(ConnectError::NoRuntime);
        }
        let is_https = scheme == "https";
        let host = named.uri().host().unwrap_or_default();
        let default_port = if is_https { 443 } else { 80 };
        let port = named.uri().port_u16().unwrap_or(default_port);
        let address = at.map_or_else(|| format!("{host}:{port}"), |at| at.to_string());
        // tonic would add its own TLS to an https address. The requests still name the node's URL.
        let endpoint = read(format!("http://{address}"))?
            .origin(named.uri().clone())
            .http2_keep_alive_interval(KEEP_ALIVE_INTERVAL)
            .keep_alive_timeout(KEEP_ALIVE_TIMEOUT);
        let tcp = tcp_connector(NameOwner::Process, Some(CONNECT_TIMEOUT));
        if !is_https {
            let channel = endpoint.connect_with_connector_lazy(tcp);
            return Ok(NodeChannel::Connection(channel));
        }
        let certificates = certificates
            .ok_or_else(|| refuse("https needs the CA that signed the node's certificate"))?;
        let tls = self
            .tls
            .connector(host, tcp, certificates.clone())
            .map_err(|reason| ConnectError::Certificates { reason })?;
        let channel = endpoint.connect_with_connector_lazy(tls);
        Ok(NodeChannel::Connection(channel))
    }
}
