//! Writes log lines to standard error, with a filter that can change at runtime, and sends spans of calls to a
//! collector.

use anyhow::Context;
use kvindex_server::CALL_TARGET;
use kvindex_server::config::{Config, LogFormat, TraceConfig};
use opentelemetry::trace::TracerProvider;
use opentelemetry_otlp::{SpanExporter, WithExportConfig};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::trace::{Sampler, SdkTracerProvider};
use std::io::IsTerminal;
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{EnvFilter, Layer, Registry, reload};

use crate::failure;

/// Handles to change the log filter and to send the last spans.
pub(super) struct Logs {
    filter: reload::Handle<EnvFilter, Registry>,
    traces: Option<SdkTracerProvider>,
}

impl Logs {
    /// Sets up logs and traces for the process. Call it inside the async runtime, which sends the spans.
    pub(super) fn start(config: &Config) -> anyhow::Result<Self> {
        let (filter, handle) = reload::Layer::new(parse(&config.log.filter)?);
        let lines = tracing_subscriber::fmt::layer().with_writer(std::io::stderr);
        // No colour codes in files.
        let lines = lines.with_ansi(std::io::stderr().is_terminal());
        let lines = match config.log.format {
            LogFormat::Text => lines.with_filter(filter).boxed(),
            LogFormat::Json => lines.json().with_filter(filter).boxed(),
        };
        let traces = config.trace.as_ref().map(provider).transpose()?;
        // A `Vec`, because an absent layer would enable the spans of all calls.
        let mut layers = vec![lines];
        layers.extend(traces.as_ref().map(|traces| {
            let spans = tracing_opentelemetry::layer().with_tracer(traces.tracer("kvindex"));
            spans.with_filter(Targets::new().with_target(CALL_TARGET, LevelFilter::INFO)).boxed()
        }));
        tracing_subscriber::registry().with(layers).init();
        Ok(Self { filter: handle, traces })
    }

    /// Replaces the log filter.
    pub(super) fn set_filter(&self, filter: &str) -> anyhow::Result<()> {
        self.filter.reload(parse(filter)?).context("cannot change the log filter")
    }

    /// Sends the remaining spans to the collector.
    pub(super) fn shutdown(&self) {
        if let Some(traces) = &self.traces
            && let Err(error) = traces.shutdown()
        {
            tracing::warn!(%error, "cannot send the last spans to the collector");
        }
    }
}

/// Parses a log filter. Spans of calls are off unless the filter names them: in log lines they would repeat what
/// metrics count.
pub(super) fn parse(filter: &str) -> anyhow::Result<EnvFilter> {
    let parsed = EnvFilter::try_new(filter)
        .map_err(|error| failure::usage(format!("configuration: server.log_filter = {filter:?}: {error}")))?;
    let silent = format!("{CALL_TARGET}=off");
    if filter.contains(CALL_TARGET) {
        return Ok(parsed);
    }
    Ok(parsed.add_directive(silent.parse().context("invalid log filter directive")?))
}

fn provider(config: &TraceConfig) -> anyhow::Result<SdkTracerProvider> {
    let exporter = SpanExporter::builder()
        .with_tonic()
        .with_endpoint(config.endpoint.as_str())
        .build()
        .with_context(|| format!("cannot send traces to {} (trace.endpoint)", config.endpoint))?;
    let sampler = Sampler::ParentBased(Box::new(Sampler::TraceIdRatioBased(config.share)));
    Ok(SdkTracerProvider::builder()
        .with_resource(Resource::builder().with_service_name("kvindex").build())
        .with_sampler(sampler)
        .with_batch_exporter(exporter)
        .build())
}
