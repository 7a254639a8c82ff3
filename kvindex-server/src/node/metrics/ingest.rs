//! Metrics of receiving events. The `ingest` module counts in plain numbers, which are converted
//! into metrics at each scrape.

use prometheus_client::encoding::{EncodeLabelSet, EncodeMetric, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use kvindex_core::internal::durations::DurationCounts;

use kvindex_ingest::internal::{HashCheck, IngestCounters};
use strum::VariantArray;

use super::StreamGauges;

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ReasonLabels {
    reason: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct HashCheckLabels {
    state: &'static str,
}

/// A histogram whose values were counted elsewhere.
#[derive(Debug)]
pub(crate) struct HistogramSnapshot(pub(crate) DurationCounts);

impl EncodeMetric for HistogramSnapshot {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> Result<(), std::fmt::Error> {
        let DurationCounts {
            buckets,
            sum,
            count,
        } = &self.0;
        encoder.encode_histogram::<NoLabelSet>(*sum, *count, buckets, None)
    }

    fn metric_type(&self) -> MetricType {
        MetricType::Histogram
    }
}

/// Returns the current ingest metrics.
pub(crate) fn registry(counters: &IngestCounters, streams: &[StreamGauges]) -> Registry {
    let mut registry = Registry::with_prefix("kvindex_ingest");
    let rows = [
        (
            "batches_received",
            "Batches received live",
            &counters.received,
        ),
        (
            "batches_replayed",
            "Batches received by replay",
            &counters.replayed,
        ),
        (
            "payload_bytes",
            "Payload bytes received, live and by replay",
            &counters.bytes,
        ),
        (
            "batches_applied",
            "Batches passed on to the index",
            &counters.applied,
        ),
        (
            "batches_duplicate",
            "Duplicate batches, which were ignored",
            &counters.duplicates,
        ),
        (
            "gaps",
            "Gaps in event streams that could not be recovered",
            &counters.gaps,
        ),
        ("gap_batches", "Batches lost in gaps", &counters.gap_batches),
        (
            "replays_requested",
            "Replays requested",
            &counters.replays_requested,
        ),
        (
            "replays_failed",
            "Replays that timed out, were interrupted or sent invalid data",
            &counters.replays_failed,
        ),
        (
            "engine_snapshots",
            "Snapshots of an engine's cache that were received completely",
            &counters.snapshots,
        ),
        (
            "engine_snapshots_failed",
            "Requests for an engine's snapshot or cursor that timed out, were refused or had an invalid reply",
            &counters.snapshots_failed,
        ),
        (
            "backlog_dropped",
            "Batches dropped to keep the backlog within the ingest budget; lost unless they are replayed",
            &counters.backlog_dropped,
        ),
        (
            "backlog_dropped_bytes",
            "Bytes of batches dropped to keep the backlog within the ingest budget",
            &counters.backlog_dropped_bytes,
        ),
        (
            "connections_closed",
            "Connections to engines that were closed because their unread data exceeded the ingest budget",
            &counters.connections_closed,
        ),
        (
            "batches_too_large",
            "Batches too large for a log entry, which are lost",
            &counters.too_large,
        ),
        (
            "streams_fallen_back",
            "Times a stream moved to standby because its commands were rejected",
            &counters.fallen_back,
        ),
        (
            "recovered_prefixes",
            "Prefixes of missed events that this node has recovered from queries",
            &counters.recovered_prefixes,
        ),
        (
            "streams_reopened",
            "Times a stream was reopened after a panic",
            &counters.reopened,
        ),
        (
            "generations",
            "Detected engine restarts",
            &counters.new_generations,
        ),
        (
            "bad_frames",
            "Messages with invalid framing",
            &counters.bad_frames,
        ),
        ("socket_errors", "Socket errors", &counters.socket_errors),
        (
            "extra_publishers",
            "Times another publisher connected to an endpoint that kvindex binds for one engine",
            &counters.extra_publishers,
        ),
        (
            "batches_of_another_rank",
            "Batches whose data-parallel rank differs from that of their stream",
            &counters.another_rank,
        ),
        (
            "events_unknown",
            "Events with an unknown tag, which were skipped",
            &counters.unknown_events,
        ),
        (
            "events_without_tokens",
            "Stored events indexed only by engine hash, because their tokens are unreadable",
            &counters.events_without_tokens,
        ),
    ];
    for (name, help, counter) in rows {
        registry.register(name, help, counter_with(counter.get()));
    }
    let held = gauge_with(counters.held_bytes.get());
    registry.register(
        "backlog_bytes",
        "Bytes of batches that wait to be applied to the index",
        held,
    );
    let unread = gauge_with(counters.zeromq_bytes.get());
    registry.register(
        "zeromq_bytes",
        "Bytes that ZeroMQ has received from engines and not delivered",
        unread,
    );
    let skipped = [
        ("hash_width", counters.skipped_hash_width.get()),
        ("malformed", counters.skipped_malformed.get()),
    ];
    registry.register(
        "events_skipped",
        "Skipped events by reason",
        by_reason(skipped),
    );
    registry.register(
        "hash_checks",
        "Streams by whether their engine's hashes match its hash profile; unchecked without a profile",
        by_state(streams.iter().map(|stream| stream.hash_check)),
    );
    let unplaced = Gauge::<i64>::default();
    unplaced.set(streams.iter().filter(|stream| stream.is_unplaced).count() as i64);
    registry.register(
        "unplaced_streams",
        "Streams whose blocks on the device were refused or mostly have no known position in a prompt, and so match nothing",
        unplaced,
    );
    let help = "Time to commit and apply one proposal of a stream's batches";
    registry.register(
        "apply_seconds",
        help,
        HistogramSnapshot(counters.sink_durations.counts()),
    );
    let errors = by_reason(counters.decode_errors());
    registry.register("decode_errors", "Undecodable payloads by reason", errors);
    registry
}

fn by_state(checks: impl Iterator<Item = HashCheck>) -> Family<HashCheckLabels, Gauge> {
    let family = Family::<HashCheckLabels, Gauge>::default();
    for &state in HashCheck::VARIANTS {
        family
            .get_or_create(&HashCheckLabels {
                state: state.name(),
            })
            .set(0);
    }
    for state in checks {
        family
            .get_or_create(&HashCheckLabels {
                state: state.name(),
            })
            .inc();
    }
    family
}

fn gauge_with(value: u64) -> Gauge {
    let gauge = Gauge::default();
    gauge.set(i64::try_from(value).unwrap_or(i64::MAX));
    gauge
}

fn counter_with(value: u64) -> Counter {
    let counter = Counter::default();
    counter.inc_by(value);
    counter
}

fn by_reason(rows: impl IntoIterator<Item = (&'static str, u64)>) -> Family<ReasonLabels, Counter> {
    let family = Family::<ReasonLabels, Counter>::default();
    for (reason, count) in rows {
        family.get_or_create(&ReasonLabels { reason }).inc_by(count);
    }
    family
}
