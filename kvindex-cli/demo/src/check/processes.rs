//! The demo's cluster: child processes of this program on loopback, one of which is killed and
//! restarted.

use std::fs::File;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use kvindex_client::v1;
use kvindex_client::v1::cluster_service_client::ClusterServiceClient;
use kvindex_net::ReservedPort;
use tempfile::TempDir;

use super::source::temporary_folder;
use crate::access::is_own_user_recognized;

/// Time limit for forming a cluster, and for catching up.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The ports and the child process of one node.
#[derive(Debug)]
struct Process {
    listen: ReservedPort,
    cluster_listen: ReservedPort,
    child: Option<Child>,
}

/// The nodes of a cluster. Their data directories are in one folder, which is removed on drop.
#[derive(Debug)]
pub(super) struct Processes {
    folder: TempDir,
    nodes: Vec<Process>,
}

impl Processes {
    /// Starts `count` nodes, which form a cluster.
    pub(super) fn start(count: u16) -> anyhow::Result<Self> {
        let folder = temporary_folder()?;
        let port = || ReservedPort::new().context("cannot reserve a port for a node");
        let node = |_| {
            Ok(Process {
                listen: port()?,
                cluster_listen: port()?,
                child: None,
            })
        };
        let nodes = (0..count).map(node).collect::<anyhow::Result<_>>()?;
        let mut processes = Self { folder, nodes };
        for number in 0..processes.nodes.len() {
            processes.start_node(number)?;
        }
        Ok(processes)
    }

    /// Starts a node, or restarts it with its existing data.
    pub(super) fn start_node(&mut self, number: usize) -> anyhow::Result<()> {
        let peers: Vec<String> = self
            .nodes
            .iter()
            .map(|node| node.cluster_listen.address().to_string())
            .collect();
        let size = self.nodes.len().to_string();
        let peers = peers.join(",");
        let log = File::options()
            .create(true)
            .append(true)
            .open(self.log_path(number))
            .context("cannot open the log of a node")?;
        let data = self.folder.path().join(format!("node-{}", number + 1));
        let node = self.nodes.get_mut(number).context("no such node")?;
        let program = std::env::current_exe().context("cannot find the path of this program")?;
        let mut command = Command::new(program);
        // The user's settings are meant for a real node. Its metrics port, for example, would make
        // these nodes collide.
        for (name, _) in std::env::vars_os() {
            if name.to_string_lossy().starts_with("KVINDEX_") {
                command.env_remove(name);
            }
        }
        if !is_own_user_recognized() {
            command.env("KVINDEX_ACCESS_REMOTE_CHANGES", "true");
            command.env("KVINDEX_CLUSTER_ALLOW_PLAINTEXT", "true");
        }
        let child = command
            .args([
                "serve",
                "--listen",
                &node.listen.address().to_string(),
                "--cluster-listen",
                &node.cluster_listen.address().to_string(),
            ])
            .args([
                "--cluster-size",
                &size,
                "--cluster-peers",
                &peers,
                "--data-dir",
            ])
            .arg(data)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log)
            .spawn();
        node.child = Some(child.context("cannot start a node")?);
        Ok(())
    }

    /// Kills a node with SIGKILL, as the system does when memory runs out.
    pub(super) fn kill(&mut self, number: usize) -> anyhow::Result<()> {
        let node = self.nodes.get_mut(number).context("no such node")?;
        if let Some(mut child) = node.child.take() {
            child.kill().context("cannot kill a node")?;
            child
                .wait()
                .context("cannot wait for the end of a killed node")?;
        }
        Ok(())
    }

    /// Returns the address on which a node serves clients.
    pub(super) fn address(&self, number: usize) -> Option<SocketAddr> {
        self.nodes.get(number).map(|node| node.listen.address())
    }

    /// Returns the numbers of the running nodes.
    pub(super) fn alive(&self) -> Vec<usize> {
        (0..self.nodes.len())
            .filter(|number| self.nodes[*number].child.is_some())
            .collect()
    }

    /// Waits until a node has joined the cluster and has applied all entries of the replicated log.
    pub(super) async fn wait_ready(&mut self, number: usize) -> anyhow::Result<()> {
        let started = Instant::now();
        while !self.is_ready(number).await {
            // Check whether any node has exited. That would keep the others from becoming ready
            // too, and its log has the cause.
            let exited = self.nodes.iter_mut().position(|node| {
                node.child
                    .as_mut()
                    .is_some_and(|child| matches!(child.try_wait(), Ok(Some(_))))
            });
            if exited.is_some() || started.elapsed() > READY_TIMEOUT {
                let number = exited.unwrap_or(number);
                let log = std::fs::read_to_string(self.log_path(number)).unwrap_or_default();
                let last: Vec<&str> = log
                    .lines()
                    .skip(log.lines().count().saturating_sub(5))
                    .collect();
                bail!(
                    "node {} is not ready; end of its log:\n{}",
                    number + 1,
                    last.join("\n")
                );
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    async fn is_ready(&self, number: usize) -> bool {
        let Ok(status) = self.status(number).await else {
            return false;
        };
        let fresh = |shard: &v1::ShardState| {
            shard.leader != 0 && shard.age_ms.is_some_and(|age| age < 1000)
        };
        status.nodes.len() == self.nodes.len()
            && !status.shards.is_empty()
            && status.shards.iter().all(fresh)
    }

    /// Returns the status of the cluster as reported by one node.
    pub(super) async fn status(&self, number: usize) -> anyhow::Result<v1::ClusterStatusResponse> {
        self.request_status(number, v1::ClusterStatusRequest::default())
            .await
    }

    async fn request_status(
        &self,
        number: usize,
        request: v1::ClusterStatusRequest,
    ) -> anyhow::Result<v1::ClusterStatusResponse> {
        let address = self.address(number).context("no such node")?;
        let mut client = ClusterServiceClient::connect(format!("http://{address}")).await?;
        Ok(client.cluster_status(request).await?.into_inner())
    }

    /// Waits until all nodes have equal digests of every shard. Returns the number of shards.
    pub(super) async fn wait_equal_digests(&self) -> anyhow::Result<usize> {
        let started = Instant::now();
        loop {
            let mut all = Vec::new();
            for number in self.alive() {
                let request = v1::ClusterStatusRequest {
                    digests: true,
                    probe: false,
                };
                let shards = self.request_status(number, request).await?.shards;
                all.push(
                    shards
                        .into_iter()
                        .map(|shard| shard.digest)
                        .collect::<Vec<_>>(),
                );
            }
            let shards = all.first().map_or(0, Vec::len);
            if shards > 0 && all.iter().all(|digests| *digests == all[0]) {
                return Ok(shards);
            }
            if started.elapsed() > READY_TIMEOUT {
                bail!("the nodes' digests differ: {all:x?}");
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    fn log_path(&self, number: usize) -> PathBuf {
        self.folder.path().join(format!("node-{}.log", number + 1))
    }

    /// Returns the folder with the data and logs of the nodes.
    pub(super) fn folder(&self) -> &Path {
        self.folder.path()
    }
}

impl Drop for Processes {
    fn drop(&mut self) {
        for number in 0..self.nodes.len() {
            // Errors cannot be returned from here.
            let _ = self.kill(number);
        }
    }
}
