//! Faults of storage: full disks, corrupt files and lost or outdated data.

use std::fs::{self, File};
use std::io::{Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use kvindex_faults::cluster::Cluster;

use crate::engines::Replay;
use crate::rows::{DOWNTIME_S, LENGTH, others};
use crate::stage::{Harness, Outcome, TestSettings, Victim};

/// Time in which a node must stop after its disk is full.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// Mounts a tmpfs of `mib` MiB as a node's data directory.
fn small_disk(cluster: &Cluster, number: usize, mib: u32) -> anyhow::Result<()> {
    let folder = cluster.data(number);
    fs::create_dir_all(&folder)?;
    let size = format!("size={mib}m");
    let mounted = Command::new("mount")
        .args(["-t", "tmpfs", "-o", &size, "kvindex-faults"])
        .arg(&folder)
        .status()?;
    ensure!(
        mounted.success(),
        "cannot mount a tmpfs on {}",
        folder.display()
    );
    Ok(())
}

/// Fills a disk to the last byte.
fn fill(folder: &Path) -> anyhow::Result<PathBuf> {
    let path = folder.join("filler");
    let mut file = File::create(&path)?;
    let piece = vec![0; 1 << 16];
    while file.write_all(&piece).is_ok() {}
    while file.write_all(&[0; 64]).is_ok() {}
    Ok(path)
}

/// A node with a full disk must stop and log the reason, must not stay up after a restart, and must
/// recover once the disk has space.
pub(crate) async fn disk_full(play: &TestSettings, victim: Victim) -> anyhow::Result<Outcome> {
    let name = match victim {
        Victim::Leader => "full-leader",
        Victim::Follower => "full-follower",
    };
    let prepare = |cluster: &Cluster| {
        cluster
            .all()
            .try_for_each(|number| small_disk(cluster, number, 24))
    };
    let mut stage = Harness::set_up_with(play, name, LENGTH, Replay::Off, prepare).await?;
    let victim = stage.find(victim).await?;
    let fault = Instant::now();
    let filler = fill(&stage.cluster.data(victim))?;
    // The node answers queries until its next write fails.
    until_stopped(&mut stage, victim, fault).await?;
    stage.note_log(victim, &["must stop", "No space"]);
    stage.measure_gap(fault, &others(&stage, victim)).await?;
    stage.kill(victim).await?;
    stage.cluster.run(victim)?;
    until_stopped(&mut stage, victim, Instant::now())
        .await
        .context("started again on the full disk")?;
    stage.kill(victim).await?;
    fs::remove_file(filler)?;
    stage.cluster.run(victim)?;
    stage.finish().await
}

async fn until_stopped(stage: &mut Harness, victim: usize, fault: Instant) -> anyhow::Result<()> {
    while !stage.cluster.has_ended(victim)? {
        if stage.cluster.log(victim).contains("must stop") {
            // The node is shutting down and rejects new calls.
            stage.clients.expect_down(victim);
        }
        if fault.elapsed() > STOP_TIMEOUT {
            bail!("node {} still runs although it cannot write", victim + 1);
        }
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    stage.clients.expect_down(victim);
    Ok(())
}

/// Flips a byte in the middle of a file's data, not counting trailing zeros. Returns its offset.
fn flip(path: &Path) -> anyhow::Result<u64> {
    let mut bytes = Vec::new();
    let mut file = File::options().read(true).write(true).open(path)?;
    file.read_to_end(&mut bytes)?;
    let used = bytes
        .iter()
        .rposition(|byte| *byte != 0)
        .context("the file is empty")?;
    let place = used / 2;
    let byte = bytes.get(place).copied().unwrap_or_default();
    file.seek(SeekFrom::Start(place as u64))?;
    file.write_all(&[byte ^ 0x40])?;
    file.sync_all()?;
    Ok(place as u64)
}

/// Returns the most recently modified file in a folder and its subfolders that `fits` accepts.
fn newest(folder: &Path, fits: &dyn Fn(&Path) -> bool) -> Option<PathBuf> {
    let mut found: Vec<(std::time::SystemTime, PathBuf)> = Vec::new();
    let mut folders = vec![folder.to_owned()];
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(folder).ok()?.flatten() {
            let path = entry.path();
            if path.is_dir() {
                folders.push(path);
            } else if fits(&path) {
                found.extend(
                    entry
                        .metadata()
                        .and_then(|data| data.modified())
                        .map(|time| (time, path)),
                );
            }
        }
    }
    found.into_iter().max().map(|(_, path)| path)
}

/// Starts a node with damaged data. It must log the file `named` and join under a new id.
async fn expect_rejoin(mut stage: Harness, victim: usize, named: &str) -> anyhow::Result<Outcome> {
    let before = stage.cluster.node_id(victim)?;
    stage.cluster.run(victim)?;
    stage.until_ready().await?;
    let after = stage.cluster.node_id(victim)?;
    ensure!(
        after != before,
        "the node rejoined with its old id {before}"
    );
    ensure!(
        stage.cluster.log(victim).contains(named),
        "the node's log does not mention {named}"
    );
    stage.note_log(victim, &["moved the earlier data aside"]);
    stage.note(format!("node {before} rejoined as node {after}"));
    stage.finish().await
}

/// Corrupts the newest log file.
pub(crate) async fn corrupt_log(play: &TestSettings) -> anyhow::Result<Outcome> {
    let mut stage = Harness::set_up(play, "corrupt-log", LENGTH, Replay::Off).await?;
    let victim = stage.leader().await?;
    let fault = Instant::now();
    stage.kill(victim).await?;
    stage.measure_gap(fault, &others(&stage, victim)).await?;
    let is_log = |path: &Path| {
        path.extension().is_some_and(|end| end == "segment")
            || path.file_name().is_some_and(|name| name == "db")
    };
    let file = newest(&stage.cluster.data(victim).join("log"), &is_log).context("no log file")?;
    let place = flip(&file)?;
    stage.note(format!(
        "byte {place} of {} flipped",
        file.file_name().unwrap_or_default().display()
    ));
    stage.pause(DOWNTIME_S).await;
    expect_rejoin(stage, victim, "is damaged").await
}

/// Corrupts a snapshot. Snapshots are taken after every MiB of log here.
pub(crate) async fn corrupt_snapshot(play: &TestSettings) -> anyhow::Result<Outcome> {
    let mut play = play.clone();
    // A single shard and a higher event rate, so that a snapshot is taken before the recording
    // ends.
    play.options
        .flags
        .extend(["--cluster-snapshot-log", "1MiB", "--cluster-shards", "1"].map(String::from));
    play.rate *= 2.0;
    let mut stage = Harness::set_up(&play, "corrupt-snapshot", LENGTH, Replay::Off).await?;
    let victim = stage.leader().await?;
    let folder = stage.cluster.data(victim).join("snapshots");
    let is_snapshot = |path: &Path| path.extension().is_some_and(|end| end == "snapshot");
    let started = Instant::now();
    let file = loop {
        if let Some(file) = newest(&folder, &is_snapshot) {
            break file;
        }
        ensure!(started.elapsed() < LENGTH, "no snapshot was taken");
        stage.pause(0.1).await;
    };
    let fault = Instant::now();
    stage.kill(victim).await?;
    stage.measure_gap(fault, &others(&stage, victim)).await?;
    let place = flip(&file)?;
    stage.note(format!(
        "byte {place} of {} flipped",
        file.file_name().unwrap_or_default().display()
    ));
    expect_rejoin(stage, victim, "snapshot of shard").await
}

/// Deletes a node's data directory.
pub(crate) async fn wipe(play: &TestSettings) -> anyhow::Result<Outcome> {
    let mut stage = Harness::set_up(play, "wipe", LENGTH, Replay::Off).await?;
    let victim = stage.leader().await?;
    let before = stage.cluster.node_id(victim)?;
    let fault = Instant::now();
    stage.kill(victim).await?;
    stage.measure_gap(fault, &others(&stage, victim)).await?;
    fs::remove_dir_all(stage.cluster.data(victim))?;
    stage.pause(DOWNTIME_S).await;
    stage.cluster.run(victim)?;
    stage.until_ready().await?;
    let after = stage.cluster.node_id(victim)?;
    stage.note(format!("node {before} rejoined as node {after}"));
    ensure!(
        after != before,
        "the node rejoined with its old id {before}"
    );
    stage.finish().await
}

fn copy(from: &Path, to: &Path) -> anyhow::Result<()> {
    let copied = Command::new("cp").arg("-a").args([from, to]).status()?;
    ensure!(copied.success(), "cannot copy {}", from.display());
    Ok(())
}

/// Starts a node from an outdated copy of its data. It must detect that, stop, and rejoin under a
/// new id without disturbing the leaders.
pub(crate) async fn old_copy(play: &TestSettings) -> anyhow::Result<Outcome> {
    let mut stage = Harness::set_up(play, "old-copy", LENGTH, Replay::Off).await?;
    let victim = stage.follower().await?;
    let before = stage.cluster.node_id(victim)?;
    let data = stage.cluster.data(victim);
    let old = data.with_extension("old");
    stage.kill(victim).await?;
    copy(&data, &old)?;
    stage.cluster.run(victim)?;
    stage.until_ready().await?;
    stage.pause(1.0).await;
    stage.kill(victim).await?;
    fs::remove_dir_all(&data)?;
    fs::rename(&old, &data)?;
    let fault = Instant::now();
    stage.cluster.run(victim)?;
    stage.measure_gap(fault, &others(&stage, victim)).await?;
    until_stopped(&mut stage, victim, fault).await?;
    stage.note_log(victim, &["which this node acknowledged"]);
    stage.kill(victim).await?;
    stage.cluster.run(victim)?;
    stage.until_ready().await?;
    let after = stage.cluster.node_id(victim)?;
    ensure!(
        after != before,
        "the node rejoined with its old id {before}"
    );
    stage.note(format!("node {before} rejoined as node {after}"));
    stage.finish().await
}
