// Shows the index: its size and load, and the event streams that feed it.

import { byId, compact, count, el, number, rate, row, setText, sum, time, updateChildren } from "./draw.js";

// Maximum rows in the table of streams. The filter finds the others.
const MAX_ROWS = 200;

/** Trust states, most severe first. */
export const STATES = ["suspect", "partial", "pending", "live"];
// The trust of a worker that pushes its events, and has not sent any.
const NO_STREAM_YET = { state: "pending", reason: "no event stream yet", lag_ms: 0, generation: 0 };

// The last applied batch of each stream at the previous poll.
let previous = { atMs: 0, batches: new Map() };

/** Returns an entry for each stream, problems first, with its batches per second since the last call. */
export function streamsOf(workers, nowMs) {
  const entries = workers.filter((worker) => !worker.without_events).flatMap(entriesOf);
  const batches = new Map();
  for (const entry of entries) {
    const batch = { generation: entry.trust.generation, seq: entry.trust.applied_seq ?? undefined };
    entry.rate = batchRate(previous.batches.get(entry.key), batch, nowMs - previous.atMs);
    if (batch.seq !== undefined) batches.set(entry.key, batch);
  }
  previous = { atMs: nowMs, batches };
  return entries.sort((one, other) => STATES.indexOf(one.trust.state) - STATES.indexOf(other.trust.state));
}

function entriesOf(worker) {
  const streams = worker.streams.length > 0 ? worker.streams : [undefined];
  return streams.map((stream) => ({
    key: `${worker.worker_id} ${stream?.dp_rank ?? 0}`,
    worker,
    stream,
    trust: stream?.trust ?? NO_STREAM_YET,
  }));
}

/** Returns the batches per second; `undefined` if the two batches cannot be compared. */
function batchRate(earlier, later, elapsedMs) {
  const isComparable = earlier?.generation === later.generation && later.seq >= earlier.seq && elapsedMs > 0;
  return isComparable ? ((later.seq - earlier.seq) * 1000) / elapsedMs : undefined;
}

/** Returns the streams by trust state in words, such as `{ live: "6 of 8", others: "2 suspect" }`. */
export function describeStates(streams) {
  const inState = (state) => streams.filter(({ trust }) => trust.state === state).length;
  const badStates = STATES.filter((state) => state !== "live" && inState(state) > 0);
  return {
    live: `${number(inState("live"))} of ${number(streams.length)}`,
    others: badStates.map((state) => `${number(inState(state))} ${state}`).join(", "),
  };
}

export function drawIndexTiles(streams, hot) {
  const { live, others } = describeStates(streams);
  const lag = streams.reduce((largest, { trust }) => Math.max(largest, trust.lag_ms), 0);
  const blocks = compact(sum(streams.map(({ stream }) => stream?.blocks ?? 0)));
  const rates = streams.map((stream) => stream.rate).filter((value) => value !== undefined);
  const tiles = [
    { name: "live event streams", value: live, details: others },
    { name: "largest lag", value: time(lag), details: lag === 0 ? "no batches waiting" : "age of the oldest batch not yet applied" },
    { name: "cached blocks", value: blocks, details: "all engines and tiers" },
    { name: "queries/s", value: rate(hot?.queries_per_s), details: "this node" },
    { name: "event batches/s", value: rate(rates.length > 0 ? sum(rates) : undefined), details: "all engines" },
  ];
  updateChildren(byId("tiles"), tiles.map((tile) => ({ key: tile.name, ...tile })), tileElement);
  setText("index-summary", streams.length === 0 ? "no event streams" : `${live} event streams are live, ${blocks} blocks`);
}

const tileElement = ({ name, value, details }) =>
  el("div.tile", {}, el("div.name", {}, name), el("div.value", {}, value), el("div.details", {}, details));

/** Returns true if the worker or one of the further texts contains the filter's text. */
export function matchesFilter(filter, worker, furtherTexts) {
  const wanted = filter.trim().toLowerCase();
  const texts = [worker.worker_id, worker.model, worker.tenant, worker.address, worker.role, worker.pd_group, worker.engine, worker.pod?.name];
  return [...texts, ...furtherTexts].some((text) => text?.toLowerCase().includes(wanted));
}

export function drawStreams(streams, filter) {
  const found = streams.filter(({ worker, trust }) => matchesFilter(filter, worker, [trust.state, trust.reason]));
  const items = found.slice(0, MAX_ROWS).map((stream) => ({ key: stream.key, ...streamCells(stream) }));
  updateChildren(byId("worker-rows"), items, streamRow);
  setText("worker-note", streamsNote(streams, found));
}

function streamsNote(streams, found) {
  if (streams.length === 0) return "No engine publishes KV events to this node.";
  if (found.length === 0) return "No stream matches the filter.";
  if (found.length > MAX_ROWS) return `${count(found.length - MAX_ROWS, "more stream")}; use the filter to find them.`;
  return "";
}

/** Returns a worker's model, engine, tenant, role and group as one line. */
export function descriptionOf(worker) {
  const parts = [
    worker.model,
    [worker.engine, worker.engine_version].filter(Boolean).join(" "),
    worker.tenant !== "default" && `tenant ${worker.tenant}`,
    worker.role !== "aggregate" && worker.role,
    worker.pd_group && `group ${worker.pd_group}`,
  ];
  return parts.filter(Boolean).join(" · ");
}

function streamCells({ worker, stream, trust, rate: batches }) {
  return {
    id: worker.worker_id,
    description: descriptionOf(worker),
    rank: stream ? `${stream.dp_rank}` : "–",
    state: trust.state,
    reason: trust.reason,
    lag: time(trust.lag_ms),
    blocks: stream ? number(stream.blocks) : "–",
    rate: rate(batches),
    lastBatch: trust.applied_seq ?? "–",
    generation: trust.generation,
    address: worker.address ?? "–",
    pod: worker.pod ? `${worker.pod.namespace}/${worker.pod.name}` : "",
  };
}

function streamRow(cells) {
  return row(
    ["engine", "", el("span.id", {}, cells.id), el("span.sub", {}, cells.description)],
    ["rank", cells.rank === "0" ? ".detail" : "", cells.rank],
    ["state", cells.reason ? ".full" : "", el("div", {}, stateLabel(cells.state), cells.reason && el("span.sub", {}, cells.reason))],
    ["lag", ".num", cells.lag],
    ["blocks", ".num", cells.blocks],
    ["batches/s", ".num", cells.rate],
    ["last batch", ".num.detail", `${cells.lastBatch}`],
    ["generation", ".num.detail", `${cells.generation}`],
    ["address", cells.address === "–" && cells.pod === "" ? ".full.none" : ".full", el("div", {}, el("span.mono", {}, cells.address), cells.pod && el("span.sub", {}, cells.pod))],
  );
}

/** Creates the label of a trust state, with its colour and shape. */
export const stateLabel = (state) => el(`span.state.${STATES.includes(state) ? state : "pending"}`, {}, state);
