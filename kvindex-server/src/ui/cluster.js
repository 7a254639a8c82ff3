// Shows the nodes and shards of a cluster, and the pools.

import { byId, count, el, row, setText, time, updateChildren } from "./draw.js";

// Age from which a shard is reported as outdated. It covers several heartbeats and an election.
const MAX_SHARD_AGE_MS = 5_000;

/** Returns true if this node has not confirmed for a while that its copy of a shard is current. */
export const isOutdated = (shard) => shard.stopped === "" && (shard.age_ms ?? Infinity) > MAX_SHARD_AGE_MS;

/** Returns true if the node has no peers. Its shards are then of no interest. */
export const isSingleNode = (cluster) => cluster.nodes.length <= 1;

/** Draws the cluster. `cluster` is the node's response; `error` is shown if there is none. */
export function drawCluster(cluster, error) {
  byId("cluster").hidden = cluster === undefined ? error === "" : isSingleNode(cluster);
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
  return `${count(missing.reduce((sum, entries) => sum + Math.max(0, entries), 0), "entry", "entries")} in ${count(led.length, "shard")} led by this node`;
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
