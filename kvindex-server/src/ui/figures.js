// Shows the four figures at the top. For requests, these are hit rate, time to first token, errors and waiting requests.
// If no router reports requests, they are queries, query latency, matched share and event streams.

import { NOT_MEASURED, byId, count, el, isMeasured, measured, number, percent, rate, setText, setTextWithCode, time, updateChildren } from "./draw.js";
import { plot } from "./plot.js";
import { describeStates } from "./streams.js";

// The plots leave out the minutes before the first request, but cover at least this many.
const MIN_PLOT_MINUTES = 2;
// The plot of errors reaches at least this share, so that one error in thousands does not look like an outage.
const MIN_ERROR_SCALE = 0.05;
// The same for waiting requests.
const MIN_WAITING_SCALE = 4;
// The same for the latency of queries.
const MIN_LATENCY_SCALE_MS = 0.01;
// Shares of errors from which the figure has the colour of a warning, and of a fault. The dashboard has the same.
const ERRORS_WARN = 0.01;
const ERRORS_BAD = 0.05;

/** Returns true if the index answers queries, and no router reports requests. */
export const hasOnlyQueries = ({ summary }) => summary.queries > 0 && summary.requests === 0;

/** Draws the figures of `series`, which is a part of the response `traffic`. `workers` and `streams` are of the same models.
 * `end` is "now", or the time of day of outdated figures. */
export function drawFigures({ traffic, series, workers, awaitedWorkers, streams, end }) {
  // An idle model has no steps, and its summary holds for each of them.
  const allSteps = series.steps.length > 0 ? series.steps : traffic.total.steps.map(() => series.summary);
  const steps = recentSteps(allSteps, traffic.step_ms);
  const showsQueries = hasOnlyQueries(series);
  const figures = showsQueries
    ? [queries(series, traffic.step_ms), queryLatency(series), matchedShare(series)]
    : [hitRate(series), firstToken(series), errors(series), waiting(series, end)];
  const items = figures.map(({ read, format, minTop, ...texts }) => {
    const values = steps.map(read);
    const top = Math.max(minTop, ...values.filter(isMeasured));
    return { key: texts.name, ...texts, curve: { values, top, format, stepMs: traffic.step_ms, end } };
  });
  if (showsQueries) items.push(liveStreams(streams));
  updateChildren(byId("figures"), items, figureElement);
  const subject = showsQueries ? "queries" : "requests";
  const notes = [`${number(series.summary[subject])} in the ${end === "now" ? `last ${traffic.minutes} minutes` : `${traffic.minutes} minutes before ${end}`}, at all nodes`];
  for (const node of traffic.missing_nodes) notes.push(`node ${node} did not respond, so its ${subject} are missing`);
  setText("figures-title", showsQueries ? "Queries" : "Requests");
  setText("figures-note", notes.join("; "));
  setTextWithCode("next-step", showsQueries ? "" : nextStep(series.summary, workers, awaitedWorkers));
}

/** Returns the steps of the whole minutes since the first activity. */
function recentSteps(steps, stepMs) {
  const stepsPerMinute = 60_000 / stepMs;
  const first = steps.findIndex((step) => step.requests > 0 || step.queries > 0 || step.prompt_tokens > 0 || step.waiting > 0);
  const activeSteps = first === -1 ? steps.length : steps.length - first;
  const minutes = Math.max(MIN_PLOT_MINUTES, Math.ceil(activeSteps / stepsPerMinute));
  return steps.slice(-minutes * stepsPerMinute);
}

function queries({ summary }, stepMs) {
  return {
    name: "Queries",
    kind: "queries",
    read: (step) => (step.queries * 1000) / stepMs,
    format: (perSecond) => `${rate(perSecond)}/s`,
    minTop: 1,
    value: number(summary.queries),
    note: "prefix matches, at all nodes",
  };
}

function queryLatency({ summary }) {
  return {
    name: "Query latency",
    kind: "query-latency",
    read: (step) => step.query_p50_ms,
    format: time,
    minTop: MIN_LATENCY_SCALE_MS,
    value: time(summary.query_p50_ms),
    note: `median in the node; p99 ${time(summary.query_p99_ms)}`,
  };
}

function matchedShare({ summary }) {
  return {
    name: "Matched share",
    kind: "hit-rate",
    read: (step) => step.matched_share,
    format: percent,
    minTop: 1,
    value: measured(summary.matched_share, percent),
    note: "of the prompt tokens, by the best match",
  };
}

/** Returns the figure of the event streams, which has no history and so no plot. */
function liveStreams(streams) {
  const name = "Live event streams";
  const { live, others } = describeStates(streams);
  const kind = others === "" ? "streams" : "streams.warn";
  const note = streams.length === 0 ? "no engine has KV events" : others || "all matches are up to date";
  return { key: name, name, kind, value: live, note };
}

function hitRate({ summary, hit_rate_origin: origin }) {
  const figure = { name: "Hit rate", kind: "hit-rate", read: (step) => step.hit_rate, format: percent, minTop: 1 };
  if (isMeasured(summary.hit_rate)) {
    const notes = {
      engines: "by the engines' counters",
      responses: `by ${number(summary.usage_requests)} of ${count(summary.requests, "response")}`,
      mixed: "by counters and responses",
    };
    return { ...figure, value: percent(summary.hit_rate), note: notes[origin] };
  }
  return { ...figure, value: NOT_MEASURED, note: summary.requests === 0 ? "no requests" : "no cached tokens reported" };
}

function firstToken({ summary }) {
  const figure = { name: "Time to first token", kind: "first-token", read: (step) => step.ttft_p50_ms, format: time, minTop: 1 };
  if (summary.ttft_requests === 0) {
    return { ...figure, value: NOT_MEASURED, note: summary.requests === 0 ? "no requests" : "measured only in streams" };
  }
  const note = `median; p95 ${time(summary.ttft_p95_ms)}; ${count(summary.ttft_requests, "stream")}`;
  return { ...figure, value: time(summary.ttft_p50_ms), note };
}

function errors({ summary }) {
  return {
    name: "Errors",
    kind: errorKind(summary.error_rate),
    read: (step) => step.error_rate,
    format: percent,
    minTop: MIN_ERROR_SCALE,
    value: measured(summary.error_rate, percent),
    note: errorNote(summary),
  };
}

function errorKind(share) {
  if (share >= ERRORS_BAD) return "errors.bad";
  return share >= ERRORS_WARN ? "errors.warn" : "errors";
}

function errorNote(summary) {
  if (summary.requests === 0) return "no requests";
  if (!isMeasured(summary.error_rate)) return "the gateway hides responses";
  const notes = [`${number(summary.errors)} of ${count(summary.requests, "request")}`];
  if (summary.invalid_requests > 0) notes.push(`${number(summary.invalid_requests)} invalid`);
  if (summary.cancelled_requests > 0) notes.push(`${number(summary.cancelled_requests)} cancelled`);
  return notes.join("; ");
}

function waiting({ summary, waiting_now: now }, end) {
  return {
    name: "Waiting requests",
    kind: "waiting",
    read: (step) => step.waiting,
    format: number,
    minTop: MIN_WAITING_SCALE,
    value: measured(now, number),
    note: isMeasured(summary.waiting) ? `${end === "now" ? end : `at ${end}`}; the peak was ${number(summary.waiting)}` : "no queue is known",
  };
}

function figureElement({ name, kind, value, note, curve }) {
  return el(
    `article.headline.${kind}`,
    {},
    el("h3", {}, name),
    el("p.value", {}, value),
    el("p.note", {}, note),
    curve === undefined ? "" : plot({ ...curve, name, label: plotLabel(name, curve) }),
  );
}

function plotLabel(name, { values, format }) {
  const known = values.filter(isMeasured);
  if (known.length === 0) return `${name}: nothing was measured`;
  return `${name}: between ${format(Math.min(...known))} and ${format(Math.max(...known))}, and last ${format(known.at(-1))}`;
}

/** Returns what the user can do to fill the first figure that is empty; an empty text if none is. */
function nextStep(summary, workers, awaitedWorkers) {
  if (workers?.length === 0) {
    if (awaitedWorkers.length > 0) return "No engine is ready yet. The notices below say why.";
    return "No engine is registered. Add one with `kvindex register HOST:PORT`, in the configuration file or by discovery.";
  }
  if (workers?.every((worker) => worker.drained)) return "All engines are drained, so they get no requests. `kvindex undrain WORKER` ends that.";
  if (summary.requests === 0) {
    return "No request has ended in this time, and no query has named a known model. Send requests to the address that `kvindex router` has printed, or query this node from your own router.";
  }
  if (summary.requests === summary.errors) return "";
  if (!isMeasured(summary.hit_rate)) {
    const remedy = summary.ttft_requests > 0 ? 'A stream reports them only with `"stream_options": {"include_usage": true}`. ' : "";
    return `Neither the engines' metrics nor most responses have cached tokens, so the hit rate is not measured. ${remedy}\`kvindex doctor\` names the flags that engines lack.`;
  }
  if (summary.ttft_requests === 0) {
    return 'No response was streamed, so the time to first token is not measured. Set `"stream": true` in a request.';
  }
  return "";
}
