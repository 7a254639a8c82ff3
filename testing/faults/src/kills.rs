//! Kills the leader repeatedly and measures each interruption of writes.

use std::time::{Duration, Instant};

use kvindex_bench_output::Results;

use crate::engines::Replay;
use crate::report;
use crate::rows::others;
use crate::stage::{Harness, Outcome, TestSettings};

/// Seconds before a killed node is restarted.
const DOWNTIME_S: f64 = 0.5;

/// Kills `count` leaders, and adds their write gaps to `results`. Returns the text to print and
/// whether the run passed. Uses several clusters in sequence, because a recording ends before all
/// kills are done.
pub(crate) async fn run(
    results: &mut Results,
    play: &TestSettings,
    count: usize,
) -> anyhow::Result<(String, bool)> {
    let mut report = report::Report::default();
    let mut all = Outcome {
        equal: true,
        truth: true,
        ..Outcome::default()
    };
    let mut rounds = 0;
    while all.write_gaps.len() < count {
        rounds += 1;
        let outcome = round(play, count - all.write_gaps.len(), rounds).await?;
        anyhow::ensure!(
            !outcome.write_gaps.is_empty(),
            "the recording is too short for a kill"
        );
        all.add(outcome);
    }
    let mut gaps = all.write_gaps.clone();
    gaps.sort_unstable();
    let at = |share: f64| {
        let place = (gaps.len() as f64 * share).ceil() as usize;
        gaps.get(place.saturating_sub(1))
            .map_or(0, Duration::as_millis)
    };
    let summary = format!(
        "{count} kills of the leader in {rounds} rounds: write gap p50 {} ms, p99 {} ms, longest {} ms; {} of {} queries \
         to living nodes failed",
        at(0.5),
        at(0.99),
        at(1.0),
        all.seen.failed,
        all.seen.answered + all.seen.failed,
    );
    results
        .row("kills")
        .set("kills of the leader", count)
        .set("median write gap, ms", at(0.5) as u64)
        .set("longest write gap, ms", at(1.0) as u64)
        .set("queries", all.seen.answered + all.seen.failed)
        .set("failed queries", all.seen.failed);
    let good = all.is_good();
    report.add("repeated kills of the leader", &Ok(all));
    Ok((format!("{summary}\n\n{}", report.text()), good))
}

async fn round(play: &TestSettings, most: usize, number: usize) -> anyhow::Result<Outcome> {
    // Run as long as the engines have batches to send.
    let mut stage = Harness::set_up(
        play,
        &format!("kills-{number}"),
        Duration::from_secs(3600),
        Replay::Off,
    )
    .await?;
    let mut done = 0;
    while done < most && stage.has_more_than(play.rate as usize * 4) {
        let victim = stage.leader().await?;
        let fault = Instant::now();
        stage.kill(victim).await?;
        let gap = stage.measure_gap(fault, &others(&stage, victim)).await?;
        done += 1;
        eprintln!(
            "{number}.{done}: node {} killed, write gap {} ms",
            victim + 1,
            gap.as_millis()
        );
        stage.pause(DOWNTIME_S).await;
        stage.cluster.run(victim)?;
        stage.until_ready().await?;
        // The restarted node has to subscribe to the engines before the next kill.
        stage.pause(1.0).await;
    }
    stage.finish().await
}
