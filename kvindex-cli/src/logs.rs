//! Writes log lines to standard error, with a filter that can change at runtime, and exports the
//! tracing spans of API calls to a collector. Tracing is configured by the standard OpenTelemetry
//! environment variables.

use anyhow::{Context, ensure};
use kvindex_net::trace::CALL_TARGET;
use kvindex_server::config::{LogConfig, LogFormat};
use opentelemetry::trace::TracerProvider;
use opentelemetry_otlp::SpanExporter;
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::trace::{Sampler, SdkTracerProvider};
use std::io::{IsTerminal, Write};
use std::sync::mpsc;
use std::time::Duration;
use tracing_appender::non_blocking::{NonBlocking, NonBlockingBuilder, WorkerGuard};
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{EnvFilter, Layer, Registry, reload};

use crate::failure;

/// Fraction of requests that start a trace if `OTEL_TRACES_SAMPLER` is unset. Tracing every request
/// is not worth the cost.
const DEFAULT_TRACED_SHARE: f64 = 0.01;

const SILENT_TARGETS: [&str; 2] = [
    // The spans of calls would duplicate the metrics.
    CALL_TARGET,
    // rustls warns of each invalid server name, without a limit or a remedy. The code that accepts
    // the connection logs the failed handshake.
    "rustls::msgs::handshake",
];

/// Maximum number of lines queued while the process that reads the output is slow: about 8 MB, or
/// 16 s of access log at 1,000 requests per second.
const QUEUED_LINES: usize = 16_384;
/// How long an exiting process waits for its last lines to be flushed.
const FLUSH_TIME: Duration = Duration::from_secs(2);

/// An output that never blocks its writers. A dedicated thread writes the lines, and new lines are
/// dropped while the queue is full.
///
/// A pager, a stopped terminal or a stalled log driver would otherwise stop every thread that logs.
pub(crate) struct QueuedOutput {
    writer: NonBlocking,
    /// Flushes the queue when dropped. `None` only during `drop`.
    flush_guard: Option<WorkerGuard>,
}

impl QueuedOutput {
    pub(crate) fn start(output: impl Write + Send + 'static) -> Self {
        let queue = NonBlockingBuilder::default().buffered_lines_limit(QUEUED_LINES);
        let (writer, flush_guard) = queue.finish(output);
        Self {
            writer,
            flush_guard: Some(flush_guard),
        }
    }

    pub(crate) fn writer(&self) -> NonBlocking {
        self.writer.clone()
    }
}

impl Drop for QueuedOutput {
    /// Flushes the remaining lines on a separate thread. If the queue is full, dropping
    /// `flush_guard` prints an error, which would block this thread on the stalled output.
    fn drop(&mut self) {
        let flush_guard = self.flush_guard.take();
        let (flushing, flushed) = mpsc::sync_channel::<()>(0);
        std::thread::spawn(move || {
            drop(flush_guard);
            drop(flushing);
        });
        let _ = flushed.recv_timeout(FLUSH_TIME);
    }
}

/// Handles to change the log filter and to send the last spans.
pub(crate) struct Logs {
    filter: reload::Handle<EnvFilter, Registry>,
    traces: Option<SdkTracerProvider>,
    _stderr: QueuedOutput,
}

impl Logs {
    /// Sets up logs and traces for the process. Call it inside the async runtime, which sends the
    /// spans.
    pub(crate) fn start(service: &'static str, config: &LogConfig) -> anyhow::Result<Self> {
        let (filter, handle) = reload::Layer::new(parse(&config.filter)?);
        let stderr = QueuedOutput::start(std::io::stderr());
        let dropped = stderr.writer().error_counter();
        kvindex_net::count_dropped_log_lines_with(move || dropped.dropped_lines());
        let lines = tracing_subscriber::fmt::layer().with_writer(stderr.writer());
        // No colour codes in files.
        let lines = lines.with_ansi(std::io::stderr().is_terminal());
        let lines = match config.format {
            LogFormat::Text => lines.with_filter(filter).boxed(),
            LogFormat::Json => lines.json().with_filter(filter).boxed(),
        };
        let provider = provider(service);
        let traces = provider.as_ref().ok().cloned().flatten();
        // Collect the layers in a `Vec` instead of making the tracing layer an `Option`, because a
        // `None` layer would enable the spans of all calls.
        let mut layers = vec![lines];
        layers.extend(traces.as_ref().map(|traces| {
            let spans = tracing_opentelemetry::layer().with_tracer(traces.tracer("kvindex"));
            spans
                .with_filter(Targets::new().with_target(CALL_TARGET, LevelFilter::INFO))
                .boxed()
        }));
        tracing_subscriber::registry().with(layers).init();
        // Platforms set the `OTEL_*` variables for all pods, so an unsupported value must not be
        // fatal.
        if let Err(error) = provider {
            tracing::warn!("traces are off: {error:#}");
        }
        Ok(Self {
            filter: handle,
            traces,
            _stderr: stderr,
        })
    }

    /// Replaces the log filter.
    pub(crate) fn set_filter(&self, filter: &str) -> anyhow::Result<()> {
        self.filter
            .reload(parse(filter)?)
            .context("cannot change the log filter")
    }
}

impl Drop for Logs {
    /// Sends the remaining spans to the collector.
    fn drop(&mut self) {
        if let Some(traces) = &self.traces
            && let Err(error) = traces.shutdown()
        {
            tracing::warn!(%error, "cannot send the last spans to the collector");
        }
    }
}

/// Parses a log filter. The [`SILENT_TARGETS`] are disabled unless the filter names them.
pub(crate) fn parse(filter: &str) -> anyhow::Result<EnvFilter> {
    let invalid = |cause: &dyn std::fmt::Display| {
        failure::usage(format!(
            "server.log_filter (--log-filter) = {filter:?}: {cause}"
        ))
    };
    let directives: Vec<_> = filter.split(',').map(normal_directive).collect();
    // A word that is no level names a module, so a mistyped level would switch the log off.
    let words = || {
        directives
            .iter()
            .filter(|directive| !directive.contains('='))
    };
    if words().next().is_some() && !words().any(|word| word.parse::<LevelFilter>().is_ok()) {
        let remedy = "has no level; use off, error, warn, info, debug or trace, as in info,kvindex_ingest=debug";
        return Err(invalid(&remedy));
    }
    let mut parsed = EnvFilter::try_new(directives.join(",")).map_err(|error| invalid(&error))?;
    for target in SILENT_TARGETS {
        if !filter.contains(target) {
            let directive = format!("{target}=off").parse();
            parsed = parsed.add_directive(directive.context("invalid log filter directive")?);
        }
    }
    Ok(parsed)
}

/// Trims a directive, and accepts `warning`, which is the level's name in Python and Go.
fn normal_directive(directive: &str) -> String {
    let directive = directive.trim();
    let level = directive.rsplit('=').next().unwrap_or(directive);
    if level.eq_ignore_ascii_case("warning") {
        format!("{}warn", &directive[..directive.len() - level.len()])
    } else {
        directive.to_owned()
    }
}

/// Creates the tracer provider. Returns `None` if the environment names no collector or disables
/// tracing.
fn provider(service: &'static str) -> anyhow::Result<Option<SdkTracerProvider>> {
    let variable = |name: &str| {
        std::env::var(format!("OTEL_{name}"))
            .unwrap_or_default()
            .to_ascii_lowercase()
    };
    let exporter_variable = |name| {
        let values =
            ["TRACES_", ""].map(|signal| variable(&format!("EXPORTER_OTLP_{signal}{name}")));
        values.into_iter().find(|value| !value.is_empty())
    };
    let is_off = variable("SDK_DISABLED") == "true" || variable("TRACES_EXPORTER") == "none";
    let Some(endpoint) = exporter_variable("ENDPOINT").filter(|_| !is_off) else {
        return Ok(None);
    };
    ensure!(
        endpoint.starts_with("http://"),
        "OTEL_EXPORTER_OTLP_ENDPOINT must look like http://otel-collector:4317; for TLS, run a local agent"
    );
    ensure!(
        exporter_variable("PROTOCOL").is_none_or(|name| name == "grpc"),
        "OTEL_EXPORTER_OTLP_PROTOCOL must be grpc"
    );
    let mut provider = SdkTracerProvider::builder()
        .with_batch_exporter(SpanExporter::builder().with_tonic().build()?);
    if variable("SERVICE_NAME").is_empty()
        && !variable("RESOURCE_ATTRIBUTES").contains("service.name=")
    {
        provider = provider.with_resource(Resource::builder().with_service_name(service).build());
    }
    if variable("TRACES_SAMPLER").is_empty() {
        provider = provider.with_sampler(Sampler::ParentBased(
            Sampler::TraceIdRatioBased(DEFAULT_TRACED_SHARE).into(),
        ));
    }
    Ok(Some(provider.build()))
}
