// Draws the tiles, notices, workers, pools, hot prefixes and the cluster.

import { byId, compact, count, el, number, percent, rate, row, setText, svg, time, updateChildren } from "./draw.js";

// Maximum rows in the table of workers. The filter finds the others.
const MAX_ROWS = 200;
// Points in a tile's chart: three minutes at the usual interval.
const CHART_POINTS = 60;
// Age from which a shard is reported as outdated. It covers several heartbeats and an election.
const MAX_SHARD_AGE_MS = 5_000;

// Trust states, most severe first.
const STATES = ["suspect", "rebuilding", "pending", "live"];
const charts = { queries: [], batches: [] };
// Last applied batch of each stream at the previous poll.
let previous = new Map();
let previousAt = 0;

/** Returns an entry for each stream of each worker, with its batches per second since the last call. */
export function streamsOf(workers, now) {
  const seconds = (now - previousAt) / 1000;
  const current = new Map();
  const streams = workers.flatMap((worker) => {
    const listed = worker.streams.length > 0 ? worker.streams : [undefined];
    return listed.map((stream) => {
      const key = `${worker.worker_id} ${stream?.dp_rank ?? 0}`;
      const trust = stream?.trust ?? { state: "pending", reason: "no event stream yet", lag_ms: 0, generation: 0 };
      const before = previous.get(key);
      const applied = trust.applied_seq ?? undefined;
      if (applied !== undefined) current.set(key, { generation: trust.generation, applied });
      const isComparable = before !== undefined && before.generation === trust.generation && applied >= before.applied && seconds > 0;
      return { key, worker, stream, trust, rate: isComparable ? (applied - before.applied) / seconds : undefined };
    });
  });
  [previous, previousAt] = [current, now];
  // Problems first, otherwise in the node's order.
  return streams.sort((a, b) => STATES.indexOf(a.trust.state) - STATES.indexOf(b.trust.state));
}

export function drawTiles(workers, streams, hot) {
  const counts = STATES.map((state) => [state, streams.filter((stream) => stream.trust.state === state).length]);
  const notLive = counts.filter(([state, n]) => state !== "live" && n > 0).map(([state, n]) => `${number(n)} ${state}`);
  const lag = streams.reduce((max, { trust }) => Math.max(max, trust.lag_ms), 0);
  const blocks = streams.reduce((sum, { stream }) => sum + (stream?.blocks ?? 0), 0);
  const rates = streams.map((stream) => stream.rate).filter((value) => value !== undefined);
  const batches = rates.length > 0 ? rates.reduce((sum, value) => sum + value, 0) : undefined;
  const live = counts[STATES.indexOf("live")][1];
  addPoint(charts.queries, hot?.queries_per_s);
  addPoint(charts.batches, batches);
  const tiles = [
    { key: "workers", name: "workers", value: number(workers.length), details: modelsOf(workers) },
    { key: "live", name: "live streams", value: `${number(live)} of ${number(streams.length)}`, details: notLive.join(", ") },
    { key: "lag", name: "largest lag", value: time(lag), details: lag === 0 ? "no batches waiting" : "age of the oldest batch not yet applied" },
    { key: "blocks", name: "cached blocks", value: compact(blocks), details: "all workers and tiers" },
    { key: "queries", name: "queries/s", value: rate(hot?.queries_per_s), details: "this node", points: [...charts.queries] },
    { key: "batches", name: "event batches/s", value: rate(batches), details: "all streams", points: [...charts.batches] },
  ];
  updateChildren(byId("tiles"), tiles, tile);
}

function modelsOf(workers) {
  const models = [...new Set(workers.map((worker) => worker.model))];
  return models.length === 1 ? models[0] : count(models.length, "model");
}

function addPoint(points, value) {
  if (value === undefined) return;
  points.push(Math.round(value * 100) / 100);
  if (points.length > CHART_POINTS) points.shift();
}

function tile({ name, value, details, points = [] }) {
  const max = Math.max(...points, 1e-9);
  const line = points.map((value, i) => `${((CHART_POINTS - points.length + i) / (CHART_POINTS - 1)) * 100},${29 - (value / max) * 26}`).join(" ");
  const chart = points.length > 1 && svg("svg", { viewBox: "0 0 100 30", preserveAspectRatio: "none", "aria-hidden": "true" }, svg("polyline", { points: line }));
  return el("div.tile", {}, el("div.name", {}, name), el("div.value", {}, value), el("div.details", { title: details }, details), chart || undefined);
}

/** Draws the current problems. They are derived from the responses, because the API has no list of alerts. */
export function drawNotices(streams, cluster, readiness, problems) {
  const notices = [...problems, ...clusterNotices(cluster)];
  if (!readiness.ready && readiness.reason !== "") notices.push({ level: "bad", text: `This node is not ready: ${readiness.reason}`, details: "" });
  const groups = new Map();
  for (const { worker, stream, trust } of streams) {
    if (trust.state === "live" && trust.reason === "") continue;
    const key = `${trust.state} ${trust.reason}`;
    const group = groups.get(key) ?? { trust, ids: [] };
    group.ids.push(stream && stream.dp_rank > 0 ? `${worker.worker_id} rank ${stream.dp_rank}` : worker.worker_id);
    groups.set(key, group);
  }
  const severity = ({ trust }) => (trust.state === "live" ? STATES.length - 1 : STATES.indexOf(trust.state));
  for (const { trust, ids } of [...groups.values()].sort((a, b) => severity(a) - severity(b))) {
    const level = { suspect: "bad", rebuilding: "warn", live: "warn" }[trust.state] ?? "";
    const details = ids.slice(0, 5).join(", ") + (ids.length > 5 ? ` and ${number(ids.length - 5)} more` : "");
    const text = `${count(ids.length, "stream is", "streams are")} ${trust.state}`;
    notices.push({ level, text: trust.reason === "" ? text : `${text}: ${trust.reason}`, details });
  }
  const differing = streams.filter(({ stream }) => stream?.hash_check === "differs");
  if (differing.length > 0) {
    const details = differing.slice(0, 5).map(({ worker }) => worker.worker_id).join(", ");
    notices.push({ level: "warn", text: `The block hashes of ${count(differing.length, "stream differ", "streams differ")} from the registered hash profile`, details });
  }
  updateChildren(byId("notices"), notices.slice(0, 12).map((notice, i) => ({ key: `${i}`, ...notice })), ({ level, text, details }) =>
    el(level === "" ? "li" : `li.${level}`, {}, text, details && el("span.muted", {}, details)));
}

function clusterNotices(cluster) {
  if (cluster === undefined) return [];
  const notices = [];
  const report = (level, shards, text) => {
    const numbers = shards.map((shard) => shard.shard).join(", ");
    if (shards.length > 0) notices.push({ level, text: `${count(shards.length, "shard")} ${text}`, details: `shard ${numbers}` });
  };
  if (cluster.warning !== "") notices.push({ level: "bad", text: `Cluster: ${cluster.warning}`, details: "" });
  if (cluster.waits_for !== "") notices.push({ level: "bad", text: `This node is not ready: ${cluster.waits_for}`, details: "" });
  report("bad", cluster.shards.filter((shard) => shard.stopped !== ""), "stopped on this node");
  report("bad", cluster.shards.filter((shard) => shard.stopped === "" && shard.leader === 0), "without a known leader");
  report("warn", cluster.shards.filter(isOutdated), "outdated on this node");
  return notices;
}

const isOutdated = (shard) => shard.stopped === "" && (shard.age_ms === undefined || shard.age_ms === null || shard.age_ms > MAX_SHARD_AGE_MS);

export function drawWorkers(streams, filter) {
  const wanted = filter.trim().toLowerCase();
  const searchable = ({ worker, trust }) =>
    [worker.worker_id, worker.model, worker.tenant, worker.address, worker.role, worker.pd_group, worker.engine, worker.pod?.name, trust.state, trust.reason];
  const found = streams.filter((stream) => wanted === "" || searchable(stream).some((text) => text?.toLowerCase().includes(wanted)));
  const shown = found.slice(0, MAX_ROWS);
  updateChildren(byId("worker-rows"), shown.map((stream) => ({ key: stream.key, ...workerCells(stream) })), workerRow);
  const hidden = found.length - shown.length;
  const empty = streams.length === 0 ? "No workers are registered. Add them with `kvindex register`, in the configuration file or by discovery." : "No worker matches the filter.";
  setText("worker-note", found.length === 0 ? empty : hidden > 0 ? `${number(hidden)} more streams; use the filter to find them.` : "");
}

function workerCells({ worker, stream, trust, rate: batches }) {
  return {
    id: worker.worker_id,
    description: [worker.model, [worker.engine, worker.engine_version].filter(Boolean).join(" "), worker.tenant !== "default" && `tenant ${worker.tenant}`, worker.role, worker.pd_group && `group ${worker.pd_group}`].filter(Boolean).join(" · "),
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

function workerRow(cells) {
  return row(
    ["worker", "", el("span.id", {}, cells.id), el("span.sub", {}, cells.description)],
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

export function drawHotPrefixes(hot, onExplain) {
  const prefixes = hot?.prefixes ?? [];
  updateChildren(byId("hot-rows"), prefixes.map((prefix) => ({ key: `${prefix.tenant} ${prefix.model} ${prefix.lora_name} ${prefix.sequence_hash}`, ...hotCells(prefix) })), (cells) => hotRow(cells, onExplain));
  setText("hot-note", prefixes.length > 0 ? "" : "No recent query matched a cached prefix.");
}

function hotCells(prefix) {
  return {
    id: { tenant: prefix.tenant, model: prefix.model, lora: prefix.lora_name ?? "", hash: prefix.sequence_hash },
    share: Math.round(prefix.share * 1000) / 1000,
    rate: rate(prefix.per_s),
    tokens: `${number(prefix.tokens)} tokens`,
    blocks: ` (${number(prefix.blocks)} × ${prefix.block_size})`,
    cachedBy: count(prefix.held_by, "stream"),
    model: prefix.model,
    description: [prefix.lora_name && `LoRA ${prefix.lora_name}`, prefix.tenant !== "default" && `tenant ${prefix.tenant}`].filter(Boolean).join(" · "),
    hash: BigInt(prefix.sequence_hash).toString(16).padStart(16, "0"),
  };
}

function hotRow(cells, onExplain) {
  const button = el("button.small", { type: "button" }, "Explain");
  button.addEventListener("click", () => onExplain(cells.id));
  const filled = el("i");
  filled.style.width = `${cells.share * 100}%`;
  return row(
    ["share of queries", ".full", el("div.share", {}, el("div.bar", {}, filled), el("b", {}, percent(cells.share)))],
    ["per second", ".num.detail", cells.rate],
    ["length", ".num.full", el("span", {}, cells.tokens, el("span.muted", {}, cells.blocks))],
    ["cached by", ".num.full", cells.cachedBy],
    ["model", "", el("span", {}, cells.model, cells.description && el("span.sub", {}, cells.description))],
    ["prefix", ".detail", el("span.mono", { title: "sequence hash of the last block" }, cells.hash)],
    ["", ".num", button],
  );
}

/** Draws the cluster. `cluster` is the node's response; `error` is shown if there is none. */
export function drawCluster(cluster, error) {
  setText("cluster-note", cluster === undefined ? error : `as seen by node ${cluster.node_id} · cluster ${cluster.cluster_id}`);
  byId("node-table").hidden = cluster === undefined;
  updateChildren(byId("node-rows"), (cluster?.nodes ?? []).map((node) => nodeCells(node, cluster)), nodeRow);
  updateChildren(byId("shards"), (cluster?.shards ?? []).map((shard) => ({ key: `${shard.shard}`, ...shard })), shardTile);
}

function nodeCells(node, cluster) {
  const isThisNode = node.node_id === cluster.node_id;
  const leads = cluster.shards.filter((shard) => shard.leader === node.node_id).length;
  return { key: `${node.node_id}`, id: node.node_id, isThisNode, down: node.down, address: node.address, peerAddress: node.peer_address, voter: node.voter, leads, lag: lagOf(node, cluster, isThisNode) };
}

/** Returns how far a node is behind. For other nodes, this node only knows the shards that it leads. */
function lagOf(node, cluster, isThisNode) {
  if (isThisNode) {
    const ages = cluster.shards.map((shard) => shard.age_ms ?? Infinity);
    const entries = cluster.shards.reduce((sum, shard) => sum + shard.entries_behind, 0);
    const age = Math.max(0, ...ages);
    return `${count(entries, "entry", "entries")}, ${age === Infinity ? "age unknown" : time(age)}`;
  }
  const led = cluster.shards.filter((shard) => shard.leader === cluster.node_id);
  const missing = led.map((shard) => {
    const member = shard.members.find((member) => member.node_id === node.node_id);
    return member === undefined ? 0 : (shard.last ?? 0) - (member.matched ?? 0);
  });
  if (led.length === 0) return "unknown: this node leads no shard";
  return `${count(missing.reduce((sum, n) => sum + Math.max(0, n), 0), "entry", "entries")} in ${count(led.length, "shard")} led by this node`;
}

function nodeRow(cells) {
  return row(
    ["node", "", el("b", {}, `${cells.id}`), cells.isThisNode ? el("span.sub", {}, "this node") : undefined],
    ["state", ".full", cells.down ? el("span.state.suspect", {}, "down") : el("span.state.live", {}, "up")],
    ["client address", ".full", el("span.mono", {}, cells.address)],
    ["peer address", ".full", el("span.mono", {}, cells.peerAddress)],
    ["voter", "", cells.voter ? "yes" : "no"],
    ["leader of", ".num", count(cells.leads, "shard")],
    ["lag", ".full", cells.lag],
  );
}

function shardTile(shard) {
  const level = shard.stopped !== "" || shard.leader === 0 ? ".bad" : isOutdated(shard) || shard.changing ? ".warn" : "";
  const leader = shard.leader === 0 ? "no known leader" : `leader: node ${shard.leader}, term ${shard.term}`;
  const lag = shard.stopped !== "" ? shard.stopped : `lag: ${count(shard.entries_behind, "entry", "entries")}, ${time(shard.age_ms)}`;
  const applied = `applied entry ${shard.applied ?? "–"} of ${shard.last ?? "–"}${shard.changing ? "; voters are changing" : ""}`;
  return el(`div.shard${level}`, {}, el("h3", {}, `shard ${shard.shard}`, el("span", {}, shard.role)), el("div", {}, leader), el("div", {}, applied), el("div.muted", {}, lag));
}

export function drawPools(pools) {
  byId("pools").hidden = pools.length === 0;
  updateChildren(byId("pool-rows"), pools.map((pool) => ({ key: pool.pool_id, ...pool })), (pool) =>
    row(
      ["pool", "", pool.pool_id],
      ["model", "", pool.tenant === "default" ? pool.model : `${pool.model}, tenant ${pool.tenant}`],
      ["state", ".full", el("span", {}, el(`span.state.${pool.state}`, {}, pool.state), pool.reason && el("span.sub", {}, pool.reason))]));
}
