//! `kvindex record`: writes an engine's event stream in the format that `kvindex replay` reads.

use anyhow::{Context, bail};
use futures_util::FutureExt;
use kvindex_client::v1;
use kvindex_core::EngineKind;
use kvindex_emulator::recording::{
    self, MAX_TOTAL_BYTES, RecordedStream, Recorder, RecorderOptions, RecorderStats, Version,
};
use kvindex_engines::EngineAddress;
use kvindex_engines::workers::WorkerDefinition;
use kvindex_server::config::{Config, parse_size};
use kvindex_server::{Engines, check_registration};
use serde_json::json;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};
use tokio::runtime::Runtime;
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::output::{self, Output};
use crate::{engine_address, failure, units};

/// Longest time between Ctrl-C and the end of the recording.
const POLL_TIME: Duration = Duration::from_millis(100);

/// Time limit for asking an engine to resend batches from its replay buffer. An engine answers from
/// its publisher thread, normally within 100 ms.
const REPLAY_TIMEOUT: Duration = Duration::from_secs(3);

/// Arguments of `kvindex record`.
#[derive(Debug, clap::Args)]
pub(crate) struct RecordArgs {
    /// Address of the engine's API; the engine reports its model, version and event endpoints
    #[arg(value_name = "HOST:PORT", value_parser = engine_address::parse)]
    engine: EngineAddress,
    /// File to create; the suffix .kvrec.gz is added if it is missing
    #[arg(long, value_name = "PATH", default_value = "events.kvrec.gz")]
    file: PathBuf,
    /// Stop when the uncompressed events reach this size, up to 2GiB; the file is smaller
    #[arg(long, value_name = "SIZE", default_value = "100MiB", value_parser = parse_max_size)]
    max_size: usize,
    /// Stop after this time; 0s records only the replay buffer [default: until Ctrl-C]
    #[arg(long, value_name = "DURATION", value_parser = units::wait)]
    duration: Option<Duration>,
    /// ZeroMQ PUB endpoint of rank 0, as tcp://host:port [default: reported by the engine]
    #[arg(long, help_heading = "Engine")]
    endpoint: Option<String>,
    /// ZeroMQ ROUTER endpoint of rank 0, which has the replay buffer
    #[arg(
        long,
        value_name = "ENDPOINT",
        requires = "endpoint",
        help_heading = "Engine"
    )]
    replay_endpoint: Option<String>,
    /// Number of data-parallel ranks; rank n publishes on port + n [default: 1]
    #[arg(
        long,
        value_name = "RANKS",
        requires = "endpoint",
        help_heading = "Engine"
    )]
    data_parallel_size: Option<u32>,
    /// Engine version, such as 0.33.0 [default: reported by the engine]
    #[arg(long, value_name = "VERSION", help_heading = "Engine")]
    engine_version: Option<String>,
    /// File with the engine's API key
    #[arg(long, value_name = "PATH", help_heading = "Engine")]
    engine_key_file: Option<PathBuf>,
}

pub(crate) fn run(args: &RecordArgs, format: Output) -> anyhow::Result<ExitCode> {
    let runtime = Runtime::new().context("cannot start the async runtime")?;
    let engine = runtime.block_on(describe_engine(args))?;
    let options = recorder_options(args, &engine)?;
    let path = options.path.clone();
    if path.exists() {
        let message = format!("{} exists; choose another --file", path.display());
        return Err(failure::usage(message));
    }
    for stream in &options.streams {
        let note = match stream.replay_endpoint {
            Some(_) => "",
            None => ", which has no replay socket, so earlier events are missing",
        };
        eprintln!("recording {}{note}", stream.endpoint);
    }
    eprintln!("warning: the events contain token ids, from which anyone can read the prompts");
    let mut signals = runtime.block_on(listen_for_signals())?;
    let mut recorder = Recorder::start(options)?;
    let recorded = record_until_stopped(&mut recorder, args.duration, &mut signals);
    // Finish the file even after an error, so that the batches recorded so far can be replayed.
    let stats = recorder.finish()?;
    recorded?;
    print_summary(&path, stats, format)?;
    Ok(ExitCode::SUCCESS)
}

/// Handles Ctrl-C, SIGTERM and a closed terminal, each of which would otherwise leave a truncated
/// file.
async fn listen_for_signals() -> anyhow::Result<Vec<Signal>> {
    let kinds = [
        SignalKind::interrupt(),
        SignalKind::terminate(),
        SignalKind::hangup(),
    ];
    let signals: std::io::Result<_> = kinds.into_iter().map(signal).collect();
    signals.context("cannot wait for signals")
}

fn has_arrived(signal: &mut Signal) -> bool {
    signal.recv().now_or_never().is_some()
}

fn parse_max_size(text: &str) -> Result<usize, kvindex_server::config::InvalidValue> {
    parse_size(text, 1 << 10..=MAX_TOTAL_BYTES)
}

/// Asks the engine for its settings, as a node does when the engine is registered.
async fn describe_engine(args: &RecordArgs) -> anyhow::Result<WorkerDefinition> {
    let request = v1::RegisterRequest {
        address: Some(engine_address::for_worker(&args.engine)),
        engine_version: args.engine_version.clone(),
        endpoint: args.endpoint.clone().unwrap_or_default(),
        replay_endpoint: args.replay_endpoint.clone().unwrap_or_default(),
        data_parallel_size: args.data_parallel_size.unwrap_or(0),
        ..v1::RegisterRequest::default()
    };
    let stated = check_registration(request).map_err(|error| failure::usage(error.to_string()))?;
    let config = Config {
        engine_key_file: args.engine_key_file.clone(),
        ..Config::defaults()
    };
    // The usual advice names flags of `register`.
    let engines = Engines::open(&config)?;
    let described = engines.complete_or_advise(&stated, None, "").await;
    described.map_err(|error| anyhow::anyhow!(error.message))
}

fn recorder_options(
    args: &RecordArgs,
    engine: &WorkerDefinition,
) -> anyhow::Result<RecorderOptions> {
    let name = &args.engine.authority;
    if engine.streams.is_empty() {
        bail!(
            "{name} reports no KV events; start it with --kv-events-config, or give its --endpoint"
        );
    }
    let version = engine.spec.engine_version.as_deref();
    let Some(version) = version.and_then(Version::parse) else {
        bail!("{name} reports no version such as 0.33.0; give it with --engine-version");
    };
    let has_ranks = engine.streams.len() > 1;
    let streams = engine.streams.iter().map(|source| RecordedStream {
        name: if has_ranks {
            format!("recorded-{name}/dp{}", source.dp_rank)
        } else {
            format!("recorded-{name}")
        },
        dp_rank: source.dp_rank.0,
        endpoint: source.endpoint.clone(),
        replay_endpoint: source.replay_endpoint.clone(),
        topic: source.topic.clone(),
    });
    let mut path = kvindex_demo::check::without_suffix(&args.file).into_os_string();
    path.push(".kvrec.gz");
    Ok(RecorderOptions {
        path: path.into(),
        engine: if engine.spec.engine == EngineKind::Sglang {
            recording::EngineKind::Sglang
        } else {
            recording::EngineKind::Vllm
        },
        version,
        model: engine.spec.model.clone(),
        streams: streams.collect(),
        max_bytes: args.max_size as u64,
        replay_timeout: REPLAY_TIMEOUT,
    })
}

fn record_until_stopped(
    recorder: &mut Recorder,
    duration: Option<Duration>,
    signals: &mut [Signal],
) -> anyhow::Result<()> {
    let began = Instant::now();
    let spinner = kvindex_demo::progress::spinner();
    while !recorder.stats().is_full
        && duration.is_none_or(|duration| began.elapsed() < duration)
        && !signals.iter_mut().any(has_arrived)
    {
        recorder.poll(POLL_TIME)?;
        spinner.set_message(format!("{}; Ctrl-C stops", size_text(recorder.stats())));
    }
    spinner.finish_and_clear();
    Ok(())
}

fn size_text(stats: RecorderStats) -> String {
    let mebibytes = stats.bytes as f64 / f64::from(1 << 20);
    format!("{} event batches, {mebibytes:.1} MiB", stats.batches)
}

fn print_summary(path: &Path, stats: RecorderStats, format: Output) -> anyhow::Result<()> {
    if format == Output::Json {
        let summary = json!({"file": path, "batches": stats.batches, "replayed": stats.replayed,
                             "missed": stats.missed, "bytes": stats.bytes, "is_full": stats.is_full});
        return output::json_line(&summary);
    }
    let mut lines = vec![format!(
        "wrote {}: {}, {} of the batches from the replay buffer",
        path.display(),
        size_text(stats),
        stats.replayed
    )];
    if stats.is_full {
        lines.push("stopped at --max-size".into());
    }
    if stats.batches == 0 {
        lines.push(
            "no event has arrived: the engine was idle, or its event port cannot be reached".into(),
        );
    }
    if stats.missed > 0 {
        lines.push(format!(
            "{} batches are missing, because the engine could not replay them; a node that follows the recording \
             will be `partial`",
            stats.missed
        ));
    }
    output::line(&lines.join("\n"))
}
