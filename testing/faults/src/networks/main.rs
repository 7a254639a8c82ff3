//! Tests kvindex on IPv4, IPv6 and dual-stack networks, also with one unreachable address family:
//! two real nodes, a client and an engine in network namespaces. Prints the time of each connection
//! and fails if one takes too long.
//!
//! Needs root and `ip`. Without them it prints SKIPPED and exits with success.

mod hosts;
mod wires;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::Parser;
use kvindex_faults::program;

use hosts::{Advertised, Hosts};
use wires::{BLACKHOLED, Families, NetNamespaces, v4, v6};

/// Test nodes, clients and engines on IPv4, IPv6 and dual-stack networks
#[derive(Debug, Parser)]
struct Args {
    /// Path of the kvindex program [default: next to this program; `cargo run` builds it]
    #[arg(long, value_name = "PATH")]
    program: Option<PathBuf>,
    /// Run only networks whose name contains this text
    #[arg(long, value_name = "TEXT")]
    only: Option<String>,
}

/// Maximum time of a connection: the connect timeout plus some margin.
const MAX_CONNECT_TIME: Duration = Duration::from_millis(2500);

/// A tested network.
struct NetworkCase {
    name: &'static str,
    families: Families,
    /// Record type (`A` or `AAAA`) whose first address is unreachable for each name.
    swallowed: Option<&'static str>,
    /// Listen address of the nodes.
    listen: &'static str,
}

const BOTH: Families = Families { v4: true, v6: true };

const NETWORKS: [NetworkCase; 6] = [
    NetworkCase {
        name: "IPv4 only",
        families: Families {
            v4: true,
            v6: false,
        },
        swallowed: None,
        listen: "[::]",
    },
    NetworkCase {
        name: "IPv6 only",
        families: Families {
            v4: false,
            v6: true,
        },
        swallowed: None,
        listen: "[::]",
    },
    NetworkCase {
        name: "both",
        families: BOTH,
        swallowed: None,
        listen: "[::]",
    },
    NetworkCase {
        name: "both, nodes on IPv4 only",
        families: BOTH,
        swallowed: None,
        listen: "0.0.0.0",
    },
    NetworkCase {
        name: "both, AAAA unreachable",
        families: BOTH,
        swallowed: Some("AAAA"),
        listen: "[::]",
    },
    NetworkCase {
        name: "both, A unreachable",
        families: BOTH,
        swallowed: Some("A"),
        listen: "[::]",
    },
];

impl NetworkCase {
    /// Returns names and addresses: host 1 is `one.test`, host 2 is `two.test`.
    fn names(&self) -> Vec<(String, String)> {
        let mut names = Vec::new();
        for (host, name) in [(1, "one.test"), (2, "two.test")] {
            let address = |swallowed, own: String, nowhere: &str| {
                if self.swallowed == Some(swallowed) {
                    nowhere.to_owned()
                } else {
                    own
                }
            };
            if self.families.v6 {
                names.push((address("AAAA", v6(host), BLACKHOLED[1]), name.to_owned()));
            }
            if self.families.v4 {
                names.push((address("A", v4(host), BLACKHOLED[0]), name.to_owned()));
            }
        }
        names
    }

    /// Returns the engine's listen address, from the reachable address family.
    fn engine(&self) -> String {
        let prefers_v6 =
            self.families.v6 && self.swallowed != Some("AAAA") && self.listen == "[::]";
        if prefers_v6 {
            format!("[{}]", v6(2))
        } else {
            v4(2)
        }
    }

    fn measure(&self, program: &std::path::Path) -> anyhow::Result<Timings> {
        let wires = NetNamespaces::make(self.families, &self.names())?;
        let advertised = if self.swallowed.is_some() {
            Advertised::Name
        } else {
            Advertised::DetectedAddress
        };
        let mut hosts = Hosts::start(&wires, program, self.listen, advertised)?;
        Ok(Timings {
            peers: hosts.until_bootstrapped()?,
            client: hosts.query_by_name()?,
            engine: hosts.engine_by_name(&self.engine())?,
        })
    }
}

/// Measured times.
struct Timings {
    peers: Duration,
    client: Duration,
    engine: Duration,
}

fn main() -> anyhow::Result<ExitCode> {
    let args = Args::parse();
    let program = args
        .program
        .map_or_else(|| program::build().and_then(|()| program::find()), Ok)?;
    if let Err(why) = NetNamespaces::make(BOTH, &[]) {
        println!("SKIPPED: cannot create network namespaces: {why:#}");
        return Ok(ExitCode::SUCCESS);
    }
    let wanted = |name: &str| {
        args.only
            .as_ref()
            .is_none_or(|only| name.contains(only.as_str()))
    };
    let mut good = true;
    println!("| network | cluster formed after | client by name | engine by name |");
    println!("| --- | --- | --- | --- |");
    for network in NETWORKS.iter().filter(|network| wanted(network.name)) {
        match network.measure(&program) {
            Ok(row) => {
                let in_time = row.client <= MAX_CONNECT_TIME && row.engine <= MAX_CONNECT_TIME;
                good &= in_time;
                let mark = if in_time { "" } else { " **too late**" };
                println!(
                    "| {} | {:.1} s | {} ms | {} ms{mark} |",
                    network.name,
                    row.peers.as_secs_f64(),
                    row.client.as_millis(),
                    row.engine.as_millis()
                );
            }
            Err(why) => {
                good = false;
                println!("| {} | **failed**: {why:#} | | |", network.name);
            }
        }
    }
    if wanted("one-way loss") {
        match one_way(&program) {
            Ok(text) => println!("\n{text}"),
            Err(why) => {
                good = false;
                println!("\none-way loss: **failed**: {why:#}");
            }
        }
    }
    Ok(if good {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

/// Drops what one node sends to the other. Requests in both directions then time out, both paths
/// are blocked, and both recover afterwards.
fn one_way(program: &std::path::Path) -> anyhow::Result<String> {
    let network = &NETWORKS[2];
    let wires = NetNamespaces::make(network.families, &network.names())?;
    let mut hosts = Hosts::start(&wires, program, network.listen, Advertised::DetectedAddress)?;
    hosts.until_bootstrapped()?;
    wires.cut(1, 2)?;
    let all_blocked = |states: &[u64]| !states.is_empty() && states.iter().all(|state| *state == 2);
    let blocked = hosts.until_paths(all_blocked, Duration::from_secs(30))?;
    wires.heal(1, 2)?;
    // Only the leader sends requests all the time, so only its path is sure to recover soon.
    let back = hosts.until_paths(|states| states.contains(&0), Duration::from_secs(40))?;
    Ok(format!(
        "One-way loss (what node 1 sends to node 2 is dropped): the paths are blocked after {:.1} s, and \
         the leader's is normal again {:.1} s after the loss ended (a blocked path is held for 15 s).",
        blocked.as_secs_f64(),
        back.as_secs_f64()
    ))
}
