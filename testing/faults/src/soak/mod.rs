//! Soak test: fleets that play at full speed, leave and return; a tenant that stores continuously
//! under a memory cap; and clients that query all the time. Uses TLS and tokens on all listeners
//! and renews certificates during the run. Memory must be flat once the cap is reached, and all
//! answers about the fleets must match the engines', also while the other tenant is evicted.
//!
//! Pods also come and go under discovery. No fault is injected, so no stream of a pod may be
//! `partial`, and no node may log an error, not even while it stops.

mod fleet;
mod glutton;
mod memory;
mod pods;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::Context;
use kubefake::Fake;
use kvindex_faults::cluster::{Cluster, Options};
use kvindex_faults::secrets::{Role, Secrets};

use crate::clients::Clients;
use crate::engines::Case;
use crate::stage::{NODES, TestSettings, sample};
use fleet::{Fleet, FleetResults};
use glutton::IndexFiller;
use memory::{Memory, SAMPLE_INTERVAL};
use pods::{PodResults, PodSlot};

/// Number of fleets.
const FLEETS: usize = 3;
/// Number of pods at a time.
const PODS: usize = 4;
/// Time limit for a node to exit after SIGTERM.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);
/// Memory cap of each node's index: the smallest allowed value, several times the size of the
/// fleets' blocks.
const CAP_BYTES: u64 = 16 << 20;
/// The share of the run that is warm-up. A node's memory grows for about 15 minutes, so runs of less
/// than 30 minutes may fail without a leak.
const WARM_UP_SHARE: f64 = 0.5;

/// Tells the tasks whether to continue.
#[derive(Debug, Clone, Default)]
pub(crate) struct RunFlag(Arc<AtomicBool>);

impl RunFlag {
    pub(crate) fn is_set(&self) -> bool {
        !self.0.load(Ordering::SeqCst)
    }

    fn end(&self) {
        self.0.store(true, Ordering::SeqCst);
    }
}

/// How the nodes protect their ports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Security {
    Plain,
    TlsAndTokens,
}

/// Runs the soak test. Returns the report and whether the test passed.
pub(crate) async fn run(
    play: &TestSettings,
    minutes: f64,
    security: Security,
) -> anyhow::Result<(String, bool)> {
    let length = Duration::from_secs_f64(minutes * 60.0);
    let (mut cluster, api_server) = started(play, security).await?;
    let going = RunFlag::default();
    let begun = Instant::now();
    let checkpoint = play
        .case
        .checkpoints
        .last()
        .context("the recording has no checkpoint")?;
    let channels = |role| {
        let of = |number| cluster.channel_to(number, role);
        cluster.all().map(of).collect::<anyhow::Result<Vec<_>>>()
    };
    let operator = channels(Role::Operator)?;
    let tenant = channels(Role::Tenant)?;
    let host = cluster.network().engines().to_owned();
    let case_of = |slot: usize| Arc::new(Case::renamed(&play.case, &format!("-{slot}")));
    let first = case_of(0);
    let clients = Clients::start(
        channels(Role::Router)?,
        &sample(&first, checkpoint)?,
        play.every,
    );
    let fleets: Vec<_> = (0..FLEETS)
        .map(|slot| {
            let case = if slot == 0 {
                Arc::clone(&first)
            } else {
                case_of(slot)
            };
            Fleet {
                slot,
                case,
                host: host.clone(),
                nodes: operator.clone(),
            }
        })
        .map(|fleet| tokio::spawn(fleet.run_rounds(going.clone())))
        .collect();
    let glutton = tokio::spawn(IndexFiller::new(tenant).store(going.clone()));
    let pod_slots: Vec<_> = (0..PODS)
        .map(|number| PodSlot {
            number,
            api_server: Arc::clone(&api_server),
            nodes: operator.clone(),
        })
        .map(|slot| tokio::spawn(slot.run_pods(going.clone())))
        .collect();
    let mut memory = Memory::new(&cluster)?;
    let mut renewed = false;
    while begun.elapsed() < length {
        tokio::time::sleep(SAMPLE_INTERVAL).await;
        memory.sample(begun.elapsed(), &cluster).await;
        if !renewed && begun.elapsed() > length / 2 {
            renewed = true;
            cluster
                .secrets()
                .map_or(Ok(()), Secrets::renew)
                .context("cannot renew the certificates")?;
        }
        for number in cluster.all() {
            anyhow::ensure!(
                !cluster.has_ended(number)?,
                "node {} ended: {}",
                number + 1,
                cluster.log(number)
            );
        }
    }
    going.end();
    let mut played = FleetResults::default();
    for fleet in fleets {
        played.add(fleet.await.context("a fleet's task failed")??);
    }
    let mut pods = PodResults::default();
    for slot in pod_slots {
        pods.add(slot.await.context("a pod's task failed")??);
    }
    let stored = glutton
        .await
        .context("the storing tenant's task failed")??;
    let equal = cluster.until_equal().await;
    let seen = clients.stop().await;
    let flat = memory.evaluate(length.mul_f64(WARM_UP_SHARE), CAP_BYTES);
    let (listeners, taken) = tls_status(&cluster).await;
    let evicted =
        counter_of_nodes(&cluster, r#"kvindex_index_effects_total{effect="evicted"}"#).await;
    let errors = stop_and_list_errors(&mut cluster).await?;
    let memory_good = if flat.good { "flat" } else { "NOT FLAT" };
    let good = flat.good
        && played.is_good()
        && pods.is_good()
        && errors.is_empty()
        && equal.is_ok()
        && seen.failed == 0
        && evicted.iter().all(|n| *n > 0)
        && taken;
    let mut page = format!(
        "{minutes} minutes, {FLEETS} fleets, a cap of {} MiB\n\n",
        CAP_BYTES >> 20
    );
    page += &flat.table;
    page += &format!(
        "\nother tenant: {stored} blocks stored; evicted on each node: {evicted:?}\n{}\nqueries: {}, rejected by overloaded nodes {}, failed {}, longest \
         outage {} ms\n{listeners}\nresident memory: {memory_good}\nwrong answers: {}\ndigests: {}\n",
        played.text(),
        seen.answered,
        seen.refused,
        seen.failed,
        seen.worst.as_millis(),
        played.wrong(),
        equal.map_or_else(|error| format!("{error:#}"), |()| "equal".to_owned()),
    );
    page += &format!("{}\nerrors in the logs: {}\n", pods.text(), errors.len());
    seen.reasons
        .iter()
        .chain(errors.iter().take(5))
        .for_each(|reason| page += &format!("{reason}\n"));
    cluster.keep |= !good;
    page += if good { "passed" } else { "FAILED" };
    if cluster.keep {
        page += &format!(", logs in {}", cluster.folder().display());
    }
    Ok((page, good))
}

/// Stops one node, and then the others at once. Returns all lines that the nodes have logged as
/// errors since their start.
async fn stop_and_list_errors(cluster: &mut Cluster) -> anyhow::Result<Vec<String>> {
    for group in [0..1, 1..NODES] {
        for number in group.clone() {
            cluster.signal(number, "TERM")?;
        }
        let began = Instant::now();
        for number in group {
            while !cluster.has_ended(number)? {
                anyhow::ensure!(
                    began.elapsed() < STOP_TIMEOUT,
                    "node {} does not stop",
                    number + 1
                );
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
    }
    let logs: String = cluster.all().map(|number| cluster.log(number)).collect();
    let errors = logs.lines().filter(|line| line.contains(" ERROR "));
    Ok(errors.map(str::to_owned).collect())
}

/// Returns the security of the listeners as text, and whether all of them loaded the renewed
/// certificates.
async fn tls_status(cluster: &Cluster) -> (String, bool) {
    if cluster.secrets().is_none() {
        return ("listeners: no TLS, no tokens".into(), true);
    }
    let taken = |listener: &str| {
        format!("kvindex_tls_reloads_total{{listener=\"{listener}\",result=\"taken\"}}")
    };
    let public = counter_of_nodes(cluster, &taken("public")).await;
    let peer = counter_of_nodes(cluster, &taken("peer")).await;
    let all = public.iter().chain(&peer).all(|count| *count > 0);
    let text = format!(
        "listeners: TLS and tokens for clients, mutual TLS between nodes; renewed certificates loaded {public:?} \
         times by public listeners and {peer:?} times by peer listeners"
    );
    (text, all)
}

/// Starts the nodes, and the API server from which they discover pods.
async fn started(play: &TestSettings, security: Security) -> anyhow::Result<(Cluster, Arc<Fake>)> {
    let mut flags = vec![
        format!("--max-index={CAP_BYTES}B"),
        "--discovery-source=kubernetes".to_owned(),
        "--discovery-pod-selector=app=vllm".to_owned(),
    ];
    flags.extend(play.options.flags.iter().cloned());
    let start = match security {
        Security::TlsAndTokens => Cluster::start_secured,
        Security::Plain => Cluster::start,
    };
    let mut cluster = start(
        Options {
            flags,
            ..play.options.clone()
        },
        "soak",
        NODES,
    )?;
    cluster.keep = play.keep;
    let api_server = pods::start_api_server(&cluster.kubeconfig()).await?;
    for number in cluster.all() {
        cluster.run(number)?;
    }
    cluster
        .until_ready()
        .await
        .context("cannot bootstrap the cluster")?;
    cluster.until_balanced().await?;
    Ok((cluster, api_server))
}

/// Returns each node's value of a counter, or 0 if it cannot be read.
async fn counter_of_nodes(cluster: &Cluster, series: &str) -> Vec<u64> {
    let mut counts = Vec::new();
    for number in cluster.all() {
        counts.push(cluster.metric(number, series).await.unwrap_or(0));
    }
    counts
}
