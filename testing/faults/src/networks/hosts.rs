//! Two cluster nodes on two hosts, and the checks of names and paths between them.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use kvindex_emulator::recording::cases_dir;
use kvindex_net::metric_samples;

use crate::wires::{NetNamespaces, v4, v6};

/// Timeout of the bootstrap. Covers elections and names whose first address is unreachable.
const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(40);
const POLL: Duration = Duration::from_millis(20);
const ENGINE_PORT: u16 = 5557;

/// What a node tells its peers to dial.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Advertised {
    /// The address that the node detects itself.
    DetectedAddress,
    Name,
}

/// The nodes and other processes on the hosts. All are killed on drop.
pub(crate) struct Hosts<'a> {
    wires: &'a NetNamespaces,
    program: PathBuf,
    folder: PathBuf,
    children: Vec<Child>,
}

impl<'a> Hosts<'a> {
    /// Starts a node on each host.
    pub(crate) fn start(
        wires: &'a NetNamespaces,
        program: &Path,
        listen: &str,
        advertised: Advertised,
    ) -> anyhow::Result<Self> {
        let folder = std::env::temp_dir().join(format!("kvindex-networks-{}", std::process::id()));
        std::fs::create_dir_all(&folder).context("cannot create the nodes' folder")?;
        let mut hosts = Self {
            wires,
            program: program.to_owned(),
            folder,
            children: Vec::new(),
        };
        for (host, name) in [(1, "one.test"), (2, "two.test")] {
            let log = File::create(hosts.log(host)).context("cannot create the node's log file")?;
            let mut command = wires.command(host, program);
            command.args([
                "serve",
                "--listen",
                &format!("{listen}:9590"),
                "--cluster-listen",
            ]);
            command.arg(format!("{listen}:9591"));
            command.args(["--access-remote-changes", "true"]);
            command.args(["--cluster-allow-plaintext", "true"]);
            command.args(["--cluster-size", "2", "--cluster-shards", "1"]);
            command.args(["--cluster-peers", "one.test:9591,two.test:9591"]);
            if advertised == Advertised::Name {
                command.args(["--cluster-advertise", name]);
            }
            command
                .stdin(Stdio::null())
                .stdout(Stdio::null())
                .stderr(log);
            hosts
                .children
                .push(command.spawn().context("cannot start the node")?);
        }
        Ok(hosts)
    }

    fn log(&self, host: usize) -> PathBuf {
        self.folder.join(format!("node-{host}.log"))
    }

    /// Runs a command on a host and returns its output.
    ///
    /// # Errors
    /// Returns an error if the command fails.
    fn run(&self, host: usize, arguments: &[&str]) -> anyhow::Result<String> {
        let done = self
            .wires
            .command(host, &self.program)
            .args(arguments)
            .output()
            .context("kvindex")?;
        ensure!(
            done.status.success(),
            "{arguments:?}: {}",
            String::from_utf8_lossy(&done.stderr).trim()
        );
        Ok(String::from_utf8_lossy(&done.stdout).into_owned())
    }

    fn log_tails(&self) -> String {
        let words = |host| {
            let text = std::fs::read_to_string(self.log(host)).unwrap_or_default();
            let last: Vec<&str> = text.lines().rev().take(3).collect();
            format!("node {host}: {}", last.join(" / "))
        };
        format!("{}; {}", words(1), words(2))
    }

    /// Waits until both nodes report ready. Returns the time it took.
    pub(crate) fn until_bootstrapped(&mut self) -> anyhow::Result<Duration> {
        let began = Instant::now();
        for host in [1, 2] {
            let own = if self.wires.families.v4 {
                v4(host)
            } else {
                format!("[{}]", v6(host))
            };
            let url = format!("http://{own}:9590");
            // Each node is queried from its own host, independent of the tested network.
            loop {
                let status = self.run(
                    host,
                    &["cluster", "status", "--server", &url, "--output", "json"],
                );
                let members = status
                    .as_ref()
                    .map_or(0, |status| status.matches("\"peer_address\"").count());
                if members == 2 && self.is_ready(host)? {
                    break;
                }
                if began.elapsed() > BOOTSTRAP_TIMEOUT {
                    bail!(
                        "the nodes did not form a cluster: {status:?}; {}",
                        self.log_tails()
                    );
                }
                std::thread::sleep(POLL * 5);
            }
        }
        Ok(began.elapsed())
    }

    /// Sends a GET request to a node from its own host.
    fn get(&self, host: usize, path: &str) -> anyhow::Result<String> {
        // bash can open sockets, so curl is not required.
        let own = if self.wires.families.v4 {
            v4(host)
        } else {
            v6(host)
        };
        let script = format!(
            "exec 3<>/dev/tcp/{own}/9590; printf 'GET {path} HTTP/1.1\\r\\nhost: x\\r\\nconnection: close\\r\\n\\r\\n' >&3; \
             cat <&3"
        );
        let done = self
            .wires
            .command(host, Path::new("bash"))
            .args(["-c", &script])
            .output()
            .context("bash")?;
        Ok(String::from_utf8_lossy(&done.stdout).into_owned())
    }

    fn is_ready(&self, host: usize) -> anyhow::Result<bool> {
        Ok(self.get(host, "/readyz")?.starts_with("HTTP/1.1 200"))
    }

    /// Queries the node on host 1 by name from host 2. Returns the time it took.
    pub(crate) fn query_by_name(&self) -> anyhow::Result<Duration> {
        let began = Instant::now();
        self.run(2, &["workers", "--server", "http://one.test:9590"])
            .with_context(|| self.log_tails())?;
        Ok(began.elapsed())
    }

    /// Registers an engine on host 2 by name with the node on host 1. Returns the time from the
    /// registration to the connection.
    pub(crate) fn engine_by_name(&mut self, listens: &str) -> anyhow::Result<Duration> {
        let case = cases_dir().join("conv-a");
        let mut engine = self.wires.command(2, &self.program);
        engine.arg("replay").arg(case).args([
            "--host",
            listens,
            "--port",
            &ENGINE_PORT.to_string(),
        ]);
        engine
            .args(["--wait", "60s"])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        self.children
            .push(engine.spawn().context("cannot start the engine")?);
        // Give the engine time to open its socket; not part of the measurement.
        std::thread::sleep(Duration::from_millis(700));
        let endpoint = format!("tcp://two.test:{ENGINE_PORT}");
        let began = Instant::now();
        self.run(
            2,
            &[
                "register",
                "engine-0",
                "--model",
                "m",
                "--endpoint",
                &endpoint,
                "--server",
                "http://one.test:9590",
            ],
        )?;
        let registered = began.elapsed();
        // The engine only publishes once it has a subscriber.
        while self.state(1)?.contains("not connected to the engine") {
            if began.elapsed() > BOOTSTRAP_TIMEOUT {
                bail!(
                    "the node did not connect to the engine: {}; {}",
                    self.state(1)?,
                    self.log_tails()
                );
            }
            std::thread::sleep(POLL);
        }
        Ok(began.elapsed().saturating_sub(registered))
    }

    fn state(&self, host: usize) -> anyhow::Result<String> {
        self.get(host, "/v1/workers")
    }

    /// Waits until each node's path to the other one is in the wanted state. Returns the time it
    /// took.
    pub(crate) fn until_paths(
        &self,
        wanted: impl Fn(&[u64]) -> bool,
        within: Duration,
    ) -> anyhow::Result<Duration> {
        let began = Instant::now();
        loop {
            let mut states = Vec::new();
            for (host, other) in [(1, v4(2)), (2, v4(1))] {
                let metrics = self.get(host, "/metrics")?;
                // Select the path to the peer's advertised address; its name is only used for the
                // first contact.
                let paths = metric_samples(&metrics)
                    .filter(|sample| sample.name == "kvindex_degrade_state_current")
                    .filter(|sample| {
                        sample
                            .label("peer")
                            .is_some_and(|peer| peer.contains(&other))
                    });
                states.extend(
                    paths
                        .filter_map(|sample| sample.value())
                        .map(|state| state as u64),
                );
            }
            if wanted(&states) {
                return Ok(began.elapsed());
            }
            if began.elapsed() > within {
                bail!(
                    "path states after {} s: {states:?}; {}",
                    within.as_secs(),
                    self.log_tails()
                );
            }
            std::thread::sleep(POLL * 5);
        }
    }
}

impl Drop for Hosts<'_> {
    fn drop(&mut self) {
        for child in &mut self.children {
            // Errors cannot be reported in `drop`.
            let _ = child.kill();
            let _ = child.wait();
        }
        let _ = std::fs::remove_dir_all(&self.folder);
    }
}
