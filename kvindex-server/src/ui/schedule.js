// Shows the schedulers: the load of each engine, and why the last requests went where they did.

import { byId, compact, percent, row, setText, time, updateChildren } from "./draw.js";

const MAX_ENGINES = 32;
const MAX_DECISIONS = 10;

export const nameOf = ({ worker_id, dp_rank }) => (worker_id || "not in the index") + (dp_rank > 0 ? `, rank ${dp_rank}` : "");

export function drawSchedule(schedule) {
  const models = schedule?.models ?? [];
  byId("schedule").hidden = models.length === 0;
  const engines = models.flatMap((model) => model.engines).sort((a, b) => b.backlog_tokens - a.backlog_tokens);
  const shown = engines.slice(0, MAX_ENGINES).map((engine) => ({ key: nameOf(engine), ...engine }));
  updateChildren(byId("schedule-engines"), shown.sort((a, b) => a.key.localeCompare(b.key)), engineRow);
  const decisions = models.flatMap((model) => model.decisions).sort((a, b) => a.age_ms - b.age_ms);
  updateChildren(byId("schedule-decisions"), decisions.slice(0, MAX_DECISIONS).map((decision, i) => ({ key: `${i}`, ...decision })), decisionRow);
  const notes = models.map(modelNote);
  if (engines.length > MAX_ENGINES) notes.push(`These are the busiest of ${engines.length} engines.`);
  setText("schedule-note", notes.join(" "));
}

function modelNote(model) {
  const sentences = [`${model.model}: scheduled by node ${model.node_id}, ${model.waiting_requests} waiting.`];
  if (model.admission) sentences.push(admissionNote(model.admission));
  if (model.waiting_requests > 0) sentences.push(`The queue takes ${compact(Math.ceil(model.queue_bytes / 1024))} KiB.`);
  if (model.queue_overflows > 0) sentences.push(`${compact(model.queue_overflows)} could not wait, because the queue was full.`);
  if (model.shed_requests > 0) sentences.push(`${compact(model.shed_requests)} sheddable requests were refused.`);
  return sentences.join(" ");
}

function admissionNote({ admitted_conversations: admitted, waiting_conversations: waiting, hold_ms, ranks_without_capacity: unknown }) {
  const state = hold_ms > 0 ? `Admission: ${admitted} conversations admitted, ${waiting} waiting for free capacity.` : "Admission is on, and holds nothing back at present.";
  return unknown > 0 ? `${state} ${unknown} engines have not reported the size of their cache, and count as free.` : state;
}

const engineRow = (engine) =>
  row(
    ["engine", "", nameOf(engine)],
    ["in flight", ".num", `${engine.requests}`],
    ["slots", ".num", `${engine.batch_slots ?? "-"}`],
    ["occupancy", ".num", percent(engine.occupancy)],
    ["waiting", ".num", `${engine.waiting_requests}`],
    ["discounted", ".num", `${engine.discounted_requests}`],
    ["of other clients", ".num", `${engine.other_requests}`],
    ["backlog tokens", ".num", compact(engine.backlog_tokens)],
    ["backlog time", ".num", time(Math.round(engine.backlog_ms))],
    ["context tokens", ".num", compact(engine.context_tokens)],
    ["slowness", ".num", engine.slowness.toFixed(1)],
    ["recent TTFT", ".num", engine.ttft_ms === null ? "-" : time(Math.round(engine.ttft_ms))]);

/** Returns the engine of a plan with one step, or else all steps: "pull 4,000 tokens from a → serve at b". */
function planText(plan) {
  if (plan.length === 1) return nameOf(plan[0]);
  const stepText = (step) => (step.kind === "pull" ? `pull ${compact(step.pulled_tokens)} tokens from ${nameOf(step)}` : `${step.kind} at ${nameOf(step)}`);
  return plan.map(stepText).join(" → ");
}

const decisionRow = (decision) =>
  row(
    ["request", "", `${time(decision.age_ms)} ago`],
    ["engines", "", planText(decision.plan)],
    ["why", "", decision.reason.replaceAll("_", " ")],
    ["prompt tokens", ".num", compact(decision.prompt_tokens)],
    ["cached", ".num", compact(decision.cached_tokens)],
    ["best match", ".num", compact(decision.best_match_tokens)],
    ["backlog", ".num", compact(decision.backlog_tokens)],
    ["waited", ".num", time(decision.waited_ms)]);
