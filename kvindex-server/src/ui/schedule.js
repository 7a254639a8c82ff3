// Shows the schedulers: the load of each engine, and why the last requests went where they did.

import { byId, compact, row, setText, time, updateChildren } from "./draw.js";

const MAX_ENGINES = 32;
const MAX_DECISIONS = 10;

const nameOf = ({ worker_id, dp_rank }) => (worker_id || "not in the index") + (dp_rank > 0 ? `, rank ${dp_rank}` : "");

export function drawSchedule(schedule) {
  const models = schedule?.models ?? [];
  byId("schedule").hidden = models.length === 0;
  const engines = models.flatMap((model) => model.engines).sort((a, b) => b.backlog_tokens - a.backlog_tokens);
  const shown = engines.slice(0, MAX_ENGINES).map((engine) => ({ key: nameOf(engine), ...engine }));
  updateChildren(byId("schedule-engines"), shown.sort((a, b) => a.key.localeCompare(b.key)), engineRow);
  const decisions = models.flatMap((model) => model.decisions).sort((a, b) => a.age_ms - b.age_ms);
  updateChildren(byId("schedule-decisions"), decisions.slice(0, MAX_DECISIONS).map((it, i) => ({ key: `${i}`, ...it })), decisionRow);
  const notes = models.map((it) => `${it.model}: scheduled by node ${it.node_id}, ${it.held_requests} held.`);
  if (engines.length > MAX_ENGINES) notes.push(`These are the busiest of ${engines.length} engines.`);
  setText("schedule-note", notes.join(" "));
}

const engineRow = (engine) =>
  row(
    ["engine", "", nameOf(engine)],
    ["in flight", ".num", `${engine.requests}`],
    ["held", ".num", `${engine.held_requests}`],
    ["of other clients", ".num", `${engine.other_requests}`],
    ["backlog tokens", ".num", compact(engine.backlog_tokens)],
    ["context tokens", ".num", compact(engine.context_tokens)],
    ["slowness", ".num", engine.slowness.toFixed(1)],
    ["first token", ".num", engine.first_token_ms === null ? "-" : time(Math.round(engine.first_token_ms))]);

const decisionRow = (decision) =>
  row(
    ["request", "", `${time(decision.age_ms)} ago`],
    ["engine", "", nameOf(decision)],
    ["why", "", decision.reason.replaceAll("_", " ")],
    ["prompt tokens", ".num", compact(decision.prompt_tokens)],
    ["cached", ".num", compact(decision.cached_tokens)],
    ["best match", ".num", compact(decision.best_match_tokens)],
    ["backlog", ".num", compact(decision.backlog_tokens)],
    ["held", ".num", time(decision.held_ms)]);
