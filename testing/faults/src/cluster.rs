//! Starts `kvindex serve` processes, usually a cluster of three, and controls them from outside.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use kvindex_client::v1;
use kvindex_client::v1::cluster_service_client::ClusterServiceClient;
use kvindex_net::{HttpClient, ReservedPort, metric_value};
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Endpoint;

use crate::network::Network;
use crate::secrets::{Bearer, Role, Secrets};

/// Time limit of an HTTP request.
const HTTP_TIMEOUT: Duration = Duration::from_secs(2);
/// Size limit of an HTTP response. A metrics page has a few hundred bytes per stream.
const MAX_RESPONSE_BYTES: usize = 64 << 20;

/// Connection to a node. Sends a token with each call if the node requires one.
pub type Channel = InterceptedService<tonic::transport::Channel, Bearer>;

/// Timeout of bootstrap, catch-up and convergence.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(50);
/// Timeout of a single request.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// Ports used in a network namespace, where no other program uses any.
const NAMESPACE_PORT: u16 = 9590;
const NAMESPACE_PEER_PORT: u16 = 9591;

/// Options of all nodes.
#[derive(Debug, Clone)]
pub struct Options {
    /// The `kvindex` program.
    pub program: PathBuf,
    /// Network that the nodes use.
    pub network: Network,
    /// Additional flags for `kvindex serve`.
    pub flags: Vec<String>,
}

#[derive(Debug)]
struct Process {
    listen: String,
    cluster_listen: String,
    channel: tonic::transport::Channel,
    child: Option<Child>,
    /// Length of the log before the last start, in bytes.
    log_before: u64,
}

/// The nodes. Their data directories are in one folder, which is deleted on drop.
#[derive(Debug)]
pub struct Cluster {
    options: Options,
    folder: PathBuf,
    nodes: Vec<Process>,
    /// The ports of nodes on loopback, which no other program gets while a node is down.
    ports: Vec<ReservedPort>,
    /// Number of nodes that bootstrap the cluster; 0 for a single node without a peer port.
    founders: usize,
    /// Certificates and tokens; `None` without TLS and authentication.
    secrets: Option<Secrets>,
    /// Starts the nodes without data directories.
    pub in_memory: bool,
    /// Keeps the folder on drop, for debugging.
    pub keep: bool,
}

impl Cluster {
    /// Prepares `count` nodes that form a cluster once they are started with [`Self::run`].
    pub fn start(options: Options, name: &str, count: usize) -> anyhow::Result<Self> {
        let mut cluster = Self::empty(options, name, count)?;
        cluster.prepare_nodes(count)?;
        Ok(cluster)
    }

    /// Like [`Self::start`], with TLS and tokens for clients and mutual TLS between nodes.
    pub fn start_secured(options: Options, name: &str, count: usize) -> anyhow::Result<Self> {
        let mut cluster = Self::empty(options, name, count)?;
        let hosts = (0..count)
            .map(|number| cluster.options.network.host(number))
            .collect();
        let folder = cluster.folder.join("secrets");
        cluster.secrets = Some(Secrets::make(&cluster.options.program, &folder, hosts)?);
        cluster.prepare_nodes(count)?;
        Ok(cluster)
    }

    fn empty(options: Options, name: &str, founders: usize) -> anyhow::Result<Self> {
        let folder =
            std::env::temp_dir().join(format!("kvindex-faults-{}-{name}", std::process::id()));
        fs::create_dir_all(&folder)
            .with_context(|| format!("cannot create {}", folder.display()))?;
        Ok(Self {
            options,
            folder,
            nodes: Vec::new(),
            ports: Vec::new(),
            founders,
            secrets: None,
            in_memory: false,
            keep: false,
        })
    }

    /// Prepares a single node without a peer port and without a data directory.
    pub fn standalone(options: Options, name: &str) -> anyhow::Result<Self> {
        let mut cluster = Self::start(options, name, 1)?;
        cluster.founders = 0;
        cluster.in_memory = true;
        Ok(cluster)
    }

    /// Prepares an additional node that joins the cluster. Returns its number.
    pub fn add_node(&mut self) -> anyhow::Result<usize> {
        self.prepare_nodes(1)?;
        Ok(self.nodes.len() - 1)
    }

    /// Returns a port for a node: `in_namespace` in a network namespace, and otherwise one that
    /// stays reserved.
    fn reserve_port(&mut self, in_namespace: u16) -> anyhow::Result<u16> {
        if let Network::Namespaces(_) = self.options.network {
            return Ok(in_namespace);
        }
        let reserved = ReservedPort::new().context("cannot reserve a port for a node")?;
        let port = reserved.port();
        self.ports.push(reserved);
        Ok(port)
    }

    fn prepare_nodes(&mut self, count: usize) -> anyhow::Result<()> {
        for number in self.nodes.len()..self.nodes.len() + count {
            let host = self.options.network.host(number);
            let port = self.reserve_port(NAMESPACE_PORT)?;
            let peer = self.reserve_port(NAMESPACE_PEER_PORT)?;
            let listen = format!("{host}:{port}");
            let scheme = if self.secrets.is_some() {
                "https"
            } else {
                "http"
            };
            let endpoint = Endpoint::from_shared(format!("{scheme}://{listen}"))?
                .connect_timeout(CALL_TIMEOUT);
            let channel = match &self.secrets {
                None => endpoint.connect_lazy(),
                Some(secrets) => endpoint.tls_config(secrets.grpc())?.connect_lazy(),
            };
            self.nodes.push(Process {
                listen,
                cluster_listen: format!("{host}:{peer}"),
                channel,
                child: None,
                log_before: 0,
            });
        }
        Ok(())
    }

    /// Returns the numbers of all nodes.
    pub fn all(&self) -> std::ops::Range<usize> {
        0..self.nodes.len()
    }

    fn node(&mut self, number: usize) -> anyhow::Result<&mut Process> {
        self.nodes.get_mut(number).context("no such node")
    }

    /// Returns the address that serves clients.
    pub fn address(&self, number: usize) -> String {
        self.nodes
            .get(number)
            .map(|node| node.listen.clone())
            .unwrap_or_default()
    }

    /// Returns a connection with the operator's token. Reconnects when it is lost.
    pub fn channel(&self, number: usize) -> anyhow::Result<Channel> {
        self.channel_to(number, Role::Operator)
    }

    /// Returns a connection with the token of `role`.
    pub fn channel_to(&self, number: usize, role: Role) -> anyhow::Result<Channel> {
        let channel = self
            .nodes
            .get(number)
            .context("no such node")?
            .channel
            .clone();
        let bearer = match &self.secrets {
            None => Bearer::default(),
            Some(secrets) => Bearer::new(&secrets.bearer(role)?)?,
        };
        Ok(InterceptedService::new(channel, bearer))
    }

    /// Returns the certificates and tokens, if any.
    pub fn secrets(&self) -> Option<&Secrets> {
        self.secrets.as_ref()
    }

    /// Sends an HTTP GET request. Returns status and body, or `None` without an answer.
    pub async fn get(&self, number: usize, path: &str) -> Option<(u16, String)> {
        let address = self.address(number);
        // Each call has a new client, because a kept connection may lead to a process that was
        // killed.
        let (client, request) = match &self.secrets {
            None => (
                HttpClient::default(),
                http::Request::get(format!("http://{address}{path}")),
            ),
            Some(secrets) => (
                secrets.http_client(),
                http::Request::get(format!("https://{address}{path}"))
                    .header("authorization", secrets.bearer(Role::Operator).ok()?),
            ),
        };
        let request = request.body(Default::default()).ok()?;
        let response = client
            .fetch(request, MAX_RESPONSE_BYTES, HTTP_TIMEOUT)
            .await
            .ok()?;
        let text = String::from_utf8_lossy(response.body()).into_owned();
        Some((response.status().as_u16(), text))
    }

    /// Returns the value of a metric. `series` includes the labels.
    pub async fn metric(&self, number: usize, series: &str) -> Option<u64> {
        let (_, page) = self.get(number, "/metrics").await?;
        metric_value(&page, series).map(|value| value as u64)
    }

    /// Returns a node's data directory.
    pub fn data(&self, number: usize) -> PathBuf {
        self.folder.join(format!("node-{}", number + 1))
    }

    /// Returns the path of the file that leads nodes with discovery to their API server.
    pub fn kubeconfig(&self) -> PathBuf {
        self.folder.join("kubeconfig")
    }

    /// Returns the node id stored in the data directory.
    pub fn node_id(&self, number: usize) -> anyhow::Result<String> {
        let text = fs::read_to_string(self.data(number).join("node.json"))?;
        let line = text
            .lines()
            .find_map(|line| line.trim().strip_prefix("\"node\": "));
        Ok(line
            .context("node.json names no node")?
            .trim_end_matches(',')
            .to_owned())
    }

    /// Returns what the node has logged since its last start.
    pub fn log(&self, number: usize) -> String {
        let all = fs::read(self.log_file(number)).unwrap_or_default();
        let before = self
            .nodes
            .get(number)
            .map_or(0, |node| node.log_before as usize);
        String::from_utf8_lossy(all.get(before..).unwrap_or(&[])).into_owned()
    }

    fn log_file(&self, number: usize) -> PathBuf {
        self.folder.join(format!("node-{}.log", number + 1))
    }

    /// Starts a node with the data that it has.
    pub fn run(&mut self, number: usize) -> anyhow::Result<()> {
        let peers: Vec<&str> = self
            .nodes
            .iter()
            .map(|node| node.cluster_listen.as_str())
            .collect();
        let peers = peers.join(",");
        let size = self.founders.to_string();
        let log = File::options()
            .create(true)
            .append(true)
            .open(self.log_file(number))
            .context("cannot open the node's log file")?;
        let before = log.metadata().map_or(0, |metadata| metadata.len());
        let data = self.data(number);
        let mut command = self.options.network.command(number, &self.options.program);
        command.env("KUBECONFIG", self.kubeconfig());
        let mut flags = self.options.flags.clone();
        let alone = self.founders == 0;
        let in_memory = self.in_memory;
        flags.extend(
            self.secrets
                .as_ref()
                .map(Secrets::flags)
                .unwrap_or_default(),
        );
        let node = self.node(number)?;
        command.args(["serve", "--listen", &node.listen]);
        if !alone {
            command.args([
                "--cluster-listen",
                &node.cluster_listen,
                "--cluster-size",
                &size,
            ]);
            command.args(["--cluster-peers", &peers]);
        }
        if !in_memory {
            command.arg("--data-dir").arg(data);
        }
        command.args(flags);
        // Nodes in network namespaces are not reached over loopback.
        command.env("KVINDEX_ACCESS_REMOTE_CHANGES", "true");
        command.env("KVINDEX_CLUSTER_ALLOW_PLAINTEXT", "true");
        command
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log);
        node.child = Some(command.spawn().context("cannot start the node")?);
        node.log_before = before;
        Ok(())
    }

    /// Kills a node with SIGKILL.
    pub fn kill(&mut self, number: usize) -> anyhow::Result<()> {
        if let Some(mut child) = self.node(number)?.child.take() {
            child.kill().context("cannot kill the node")?;
            child.wait().context("cannot wait for the killed node")?;
        }
        Ok(())
    }

    /// Sends a signal by name, such as `STOP`.
    pub fn signal(&mut self, number: usize, name: &str) -> anyhow::Result<()> {
        let child = self
            .node(number)?
            .child
            .as_ref()
            .context("the node is not running")?;
        let sent = Command::new("kill")
            .args([format!("-{name}"), child.id().to_string()])
            .status()?;
        if !sent.success() {
            bail!("cannot send SIG{name}");
        }
        Ok(())
    }

    /// Returns the process id of a node.
    pub fn pid(&self, number: usize) -> anyhow::Result<u32> {
        let child = self.nodes.get(number).and_then(|node| node.child.as_ref());
        Ok(child.context("the node is not running")?.id())
    }

    /// Waits until a node reports ready.
    pub async fn until_serving(&mut self, number: usize, patience: Duration) -> anyhow::Result<()> {
        let started = Instant::now();
        loop {
            let said = self.get(number, "/readyz").await;
            if said.as_ref().is_some_and(|(status, _)| *status == 200) {
                return Ok(());
            }
            if self.has_ended(number)? || started.elapsed() > patience {
                let log = self.log(number);
                let last: Vec<&str> = log.lines().rev().take(4).collect();
                bail!(
                    "node {} is not ready: {said:?}; last log lines:\n{}",
                    number + 1,
                    last.join("\n")
                );
            }
            tokio::time::sleep(POLL / 5).await;
        }
    }

    /// Returns true if a started node has ended by itself.
    pub fn has_ended(&mut self, number: usize) -> anyhow::Result<bool> {
        let node = self.node(number)?;
        Ok(node
            .child
            .as_mut()
            .is_some_and(|child| child.try_wait().ok().flatten().is_some()))
    }

    /// Returns the cluster status as seen by one node.
    pub async fn status(&self, number: usize) -> anyhow::Result<v1::ClusterStatusResponse> {
        self.request_status(number, v1::ClusterStatusRequest::default())
            .await
    }

    /// Like [`Self::status`], with a digest of each shard.
    pub async fn status_with_digests(
        &self,
        number: usize,
    ) -> anyhow::Result<v1::ClusterStatusResponse> {
        let request = v1::ClusterStatusRequest {
            digests: true,
            probe: false,
        };
        self.request_status(number, request).await
    }

    async fn request_status(
        &self,
        number: usize,
        request: v1::ClusterStatusRequest,
    ) -> anyhow::Result<v1::ClusterStatusResponse> {
        let mut client = ClusterServiceClient::new(self.channel(number)?);
        let call = client.cluster_status(request);
        Ok(tokio::time::timeout(CALL_TIMEOUT, call)
            .await
            .context("request timed out")??
            .into_inner())
    }

    /// Waits until every node is a member, is a voter of every shard and has applied the log.
    pub async fn until_ready(&mut self) -> anyhow::Result<()> {
        let started = Instant::now();
        loop {
            let mut waiting = None;
            for number in self.all() {
                if let Err(why) = self.is_ready(number).await {
                    waiting = Some((number, why));
                    break;
                }
            }
            let Some((number, why)) = waiting else {
                return Ok(());
            };
            if self.has_ended(number)? || started.elapsed() > WAIT_TIMEOUT {
                let log = self.log(number);
                let last: Vec<&str> = log.lines().rev().take(4).collect();
                bail!(
                    "node {} is not ready: {why:#}; last log lines:\n{}",
                    number + 1,
                    last.join("\n")
                );
            }
            tokio::time::sleep(POLL).await;
        }
    }

    async fn is_ready(&self, number: usize) -> anyhow::Result<()> {
        let status = self.status(number).await?;
        let me = status.node_id;
        let count = self.founders;
        if status.nodes.len() != count || status.shards.is_empty() {
            bail!("only {} of {count} nodes are members", status.nodes.len());
        }
        for shard in &status.shards {
            let voters = shard.members.iter().filter(|member| member.voter).count();
            let mine = shard
                .members
                .iter()
                .any(|member| member.voter && member.node_id == me);
            let fresh = shard.age_ms.is_some_and(|age| age < 1000);
            if !mine
                || voters != count
                || shard.members.len() != count
                || shard.leader == 0
                || !fresh
            {
                bail!("shard {}: {shard:?}", shard.shard);
            }
        }
        Ok(())
    }

    /// Waits until leadership is balanced, or until the timeout, which is no error.
    pub async fn until_balanced(&self) -> anyhow::Result<()> {
        let end = Instant::now() + Duration::from_secs(15);
        while Instant::now() < end {
            let status = self.status(0).await?;
            let mut ids: Vec<u64> = status.nodes.iter().map(|node| node.node_id).collect();
            ids.sort_unstable();
            let preferred = |shard: u32| ids.get(shard as usize % ids.len().max(1)).copied();
            if status
                .shards
                .iter()
                .all(|shard| Some(shard.leader) == preferred(shard.shard))
            {
                return Ok(());
            }
            tokio::time::sleep(POLL * 4).await;
        }
        Ok(())
    }

    /// Returns the shards that each node leads, according to the first node that answers.
    pub async fn leaders(&self, asked: usize) -> anyhow::Result<Vec<Vec<u32>>> {
        let status = self.status(asked).await?;
        let id_of = |number| {
            let address = self.address(number);
            status
                .nodes
                .iter()
                .find(|node| node.address == address)
                .map(|node| node.node_id)
        };
        let led = |number| {
            let id = id_of(number);
            let shards = status
                .shards
                .iter()
                .filter(|shard| Some(shard.leader) == id && shard.leader != 0);
            shards.map(|shard| shard.shard).collect()
        };
        Ok(self.all().map(led).collect())
    }

    /// Waits until all nodes have equal digests of every shard.
    pub async fn until_equal(&self) -> anyhow::Result<()> {
        let started = Instant::now();
        loop {
            let mut all = Vec::new();
            for number in self.all() {
                let shards = self.status_with_digests(number).await?.shards;
                all.push(
                    shards
                        .into_iter()
                        .map(|shard| shard.digest)
                        .collect::<Vec<_>>(),
                );
            }
            if all
                .iter()
                .all(|digests| !digests.is_empty() && *digests == all[0])
            {
                return Ok(());
            }
            if started.elapsed() > WAIT_TIMEOUT {
                bail!("the nodes' digests differ: {all:x?}");
            }
            tokio::time::sleep(POLL).await;
        }
    }

    /// Returns the folder with data and logs.
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// Returns the network between the nodes.
    pub fn network(&self) -> &Network {
        &self.options.network
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for number in self.all() {
            // Errors cannot be reported in `drop`.
            let _ = self.signal(number, "CONT");
            let _ = self.kill(number);
            // Fails if nothing is mounted there, which is the usual case.
            let _ = Command::new("umount")
                .arg(self.data(number))
                .stderr(Stdio::null())
                .status();
        }
        if !self.keep {
            let _ = fs::remove_dir_all(&self.folder);
        }
    }
}
