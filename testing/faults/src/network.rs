//! Network that can be partitioned. Each node runs in its own network namespace; another namespace,
//! the hub, routes between them. This program runs in the hub, so it reaches every node during a
//! partition.
//!
//! A routing rule in the hub silently drops packets from one node to another: one rule cuts one
//! direction, two rules cut both. Needs root and `ip`. Without them all nodes run on loopback and
//! cannot be partitioned.

use std::process::{Command, ExitStatus, Stdio};

use anyhow::{Context, bail};

/// Location of the nodes.
#[derive(Debug, Clone)]
pub enum Network {
    /// All nodes on the loopback address.
    Loopback,
    /// Each node in its own namespace; the value is the prefix of the namespaces' names.
    Namespaces(String),
}

fn ip(arguments: &str) -> anyhow::Result<()> {
    let done = Command::new("ip")
        .args(arguments.split_whitespace())
        .stdin(Stdio::null())
        .output();
    let done = done.context("ip")?;
    if !done.status.success() {
        bail!(
            "ip {arguments}: {}",
            String::from_utf8_lossy(&done.stderr).trim()
        );
    }
    Ok(())
}

impl Network {
    /// Creates the namespaces, runs this program again in the hub with the same arguments, and
    /// returns its exit status.
    ///
    /// # Errors
    /// Returns an error if namespaces cannot be created.
    pub fn run_inside(nodes: usize) -> anyhow::Result<ExitStatus> {
        let prefix = format!("kvf{}", std::process::id() % 100_000);
        let made = Self::make(&prefix, nodes).and_then(|()| {
            Command::new("ip")
                .args(["netns", "exec", &format!("{prefix}-hub")])
                .arg(std::env::current_exe()?)
                // First, because arguments after `--` go to the nodes. The program would start
                // itself without end.
                .args(["--namespaces", &prefix])
                .args(std::env::args_os().skip(1))
                .status()
                .context("cannot start this program in its namespace")
        });
        for name in (1..=nodes).map(|n| n.to_string()).chain(["hub".to_owned()]) {
            // Delete what was created; parts may be missing.
            let _ = ip(&format!("netns del {prefix}-{name}"));
        }
        made
    }

    fn make(prefix: &str, nodes: usize) -> anyhow::Result<()> {
        let hub = format!("{prefix}-hub");
        ip(&format!("netns add {hub}"))?;
        ip(&format!("-n {hub} link set lo up"))?;
        ip(&format!(
            "netns exec {hub} sysctl -q -w net.ipv4.ip_forward=1"
        ))?;
        for n in 1..=nodes {
            let node = format!("{prefix}-{n}");
            let link = format!("to{n}");
            ip(&format!("netns add {node}"))?;
            ip(&format!("-n {node} link set lo up"))?;
            ip(&format!(
                "link add {link} netns {hub} type veth peer name eth0 netns {node}"
            ))?;
            ip(&format!(
                "-n {node} addr add {}/24 dev eth0",
                host_address(n)
            ))?;
            ip(&format!("-n {node} link set eth0 up"))?;
            ip(&format!("-n {hub} addr add 10.231.{n}.254/24 dev {link}"))?;
            ip(&format!("-n {hub} link set {link} up"))?;
            ip(&format!("-n {node} route add default via 10.231.{n}.254"))?;
        }
        // Address of the engines, reachable from every node.
        ip(&format!("-n {hub} addr add {HUB}/32 dev lo"))
    }

    /// Returns the host address of a node; numbers start at 0.
    pub fn host(&self, number: usize) -> String {
        match self {
            Self::Loopback => "127.0.0.1".into(),
            Self::Namespaces(_) => host_address(number + 1),
        }
    }

    /// Returns the host address of the engines.
    pub fn engines(&self) -> &'static str {
        match self {
            Self::Loopback => "127.0.0.1",
            Self::Namespaces(_) => HUB,
        }
    }

    /// Returns a command that runs in a node's namespace.
    pub fn command(&self, number: usize, program: &std::path::Path) -> Command {
        match self {
            Self::Loopback => Command::new(program),
            Self::Namespaces(prefix) => {
                let mut command = Command::new("ip");
                command
                    .args(["netns", "exec", &format!("{prefix}-{}", number + 1)])
                    .arg(program);
                command
            }
        }
    }

    /// Returns true if connections can be cut.
    pub fn can_cut(&self) -> bool {
        matches!(self, Self::Namespaces(_))
    }

    /// Drops packets from `from` to `to`.
    pub fn cut(&self, from: usize, to: usize) -> anyhow::Result<()> {
        self.rule("add", from, to)
    }

    /// Ends a cut.
    pub fn heal(&self, from: usize, to: usize) -> anyhow::Result<()> {
        self.rule("del", from, to)
    }

    fn rule(&self, what: &str, from: usize, to: usize) -> anyhow::Result<()> {
        // This program already runs in the hub.
        ip(&format!(
            "rule {what} from {} to {} blackhole",
            self.host(from),
            self.host(to)
        ))
    }
}

const HUB: &str = "10.231.0.254";

fn host_address(n: usize) -> String {
    format!("10.231.{n}.1")
}
