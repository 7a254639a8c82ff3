// Shows the current problems. They are derived from the responses, because the API has no list of alerts.

import { isOutdated } from "./cluster.js";
import { byId, count, el, modelName, someNames, updateChildren, withCode } from "./draw.js";

// Maximum notices, and workers that are named in each.
const MAX_NOTICES = 12;
const MAX_NAMES = 5;

// The levels of notices, most severe first. The last one only informs.
const LEVELS = ["bad", "warn", ""];
// A live stream gets a notice only if it has a problem all the same. Partial is normal after a late join.
const STREAM_LEVELS = { suspect: "bad", partial: "", live: "warn", pending: "" };

/** Draws `problems`, and the problems that the responses in `data` show. */
export function drawNotices(data, readiness, problems) {
  const notices = [
    ...problems,
    ...readinessNotices(readiness),
    ...awaitedNotices(data.awaitedWorkers),
    ...hitNotices(data.hits),
    ...clusterNotices(data.cluster),
    ...streamNotices(data.streams),
    ...hashNotices(data.streams),
  ];
  notices.sort((one, other) => LEVELS.indexOf(one.level) - LEVELS.indexOf(other.level));
  const items = notices.slice(0, MAX_NOTICES).map((notice, position) => ({ key: `${position}`, ...notice }));
  updateChildren(byId("notices"), items, noticeElement);
}

function noticeElement({ level, text, details }) {
  return el(level === "" ? "li" : `li.${level}`, {}, text, " ", details && el("span.muted", {}, withCode(details)));
}

function readinessNotices({ ready, reason }) {
  return ready || reason === "" ? [] : [{ level: "bad", text: `This node is not ready: ${reason}` }];
}

/** Returns one notice for all configured workers that are not registered for the same reason. */
function awaitedNotices(workers) {
  return [...Map.groupBy(workers, ({ reason }) => reason)].map(([reason, group]) => {
    const names = someNames(group.map((worker) => worker.worker_id), MAX_NAMES);
    return { level: "warn", text: `Waiting for ${names}:`, details: reason };
  });
}

/** Returns true if a finding is about the index itself. The others are advice about the hit rate. */
export function isFault(finding) {
  return finding.alarm || finding.cause === "events_stalled";
}

function hitNotices(hits) {
  if (hits === undefined) return [];
  const notice = (subject, { alarm, message, remedy }) => ({ level: alarm ? "bad" : "warn", text: subject + message, details: remedy });
  const unchecked = Map.groupBy(hits.models.filter((model) => model.not_checked !== ""), (model) => model.not_checked);
  return [
    ...hits.findings.map((finding) => notice("", finding)),
    ...hits.models.flatMap((model) => model.findings.filter(isFault).map((finding) => notice(`Model ${modelName(model)}: `, finding))),
    ...hits.models
      .filter((model) => model.missing_prompts !== "")
      .map((model) => ({ level: "", text: `Model ${modelName(model)}: ${model.missing_prompts}` })),
    ...[...unchecked].map(([reason, models]) => {
      const names = someNames(models.map(modelName), MAX_NAMES);
      return { level: "", text: `Matches of ${names} were not checked against the engines.`, details: reason };
    }),
  ];
}

function clusterNotices(cluster) {
  if (cluster === undefined) return [];
  const notices = [];
  const report = (level, shards, text) => {
    const numbers = shards.map((shard) => shard.shard).join(", ");
    if (shards.length > 0) notices.push({ level, text: `${count(shards.length, "shard")} ${text}`, details: `shard ${numbers}` });
  };
  if (cluster.warning !== "") notices.push({ level: "bad", text: `Cluster: ${cluster.warning}` });
  if (cluster.waits_for !== "") notices.push({ level: "bad", text: `This node is not ready: ${cluster.waits_for}` });
  for (const file of cluster.refused_files) {
    notices.push({ level: "bad", text: `This node has refused its changed ${file.replace("_", " ")}.`, details: "Its log has the error." });
  }
  report("bad", cluster.shards.filter((shard) => shard.stopped !== ""), "stopped on this node");
  report("bad", cluster.shards.filter((shard) => shard.stopped === "" && shard.leader === 0), "without a known leader");
  report("warn", cluster.shards.filter(isOutdated), "outdated on this node");
  return notices;
}

/** Returns one notice for all streams with the same state and reason. */
function streamNotices(streams) {
  const affected = streams.filter(({ trust }) => trust.state !== "live" || trust.reason !== "");
  const groups = Map.groupBy(affected, ({ trust }) => `${trust.state} ${trust.reason}`);
  return [...groups.values()].map((group) => {
    const { state, reason } = group[0].trust;
    const text = `${count(group.length, "event stream is", "event streams are")} ${state}`;
    return { level: STREAM_LEVELS[state] ?? "", text: reason === "" ? text : `${text}: ${reason}`, details: namesOf(group) };
  });
}

function hashNotices(streams) {
  const differing = streams.filter(({ stream }) => stream?.hash_check === "differs");
  if (differing.length === 0) return [];
  const text = `The block hashes of ${count(differing.length, "event stream")} differ from the registered hash profile`;
  return [{ level: "warn", text, details: namesOf(differing) }];
}

function namesOf(streams) {
  const names = streams.map(({ worker, stream }) => (stream?.dp_rank > 0 ? `${worker.worker_id} rank ${stream.dp_rank}` : worker.worker_id));
  return someNames(names, MAX_NAMES);
}
