// Shows each engine's requests and load, and the flags that engines lack.

import { NOT_MEASURED, byId, count, el, evictionAges, isMeasured, measured, number, row, setText, shareBar, someNames, time, updateChildren, withCode } from "./draw.js";
import { STATES, descriptionOf, matchesFilter } from "./streams.js";

// Rows that are shown at first, so that the sections below stay near.
const FIRST_ROWS = 8;
// Maximum rows. The filter finds the others.
const MAX_ROWS = 200;
// Maximum kinds of problems, and engines that are named for each. `kvindex doctor` has all.
const MAX_PROBLEMS = 6;
const MAX_NAMES = 3;

// The class of each status, which gives it a colour and a shape. The most severe is first.
const STATUS_CLASSES = { unreachable: "suspect", asleep: "partial", drained: "pending", up: "live", unknown: "pending" };
const STATUSES = Object.keys(STATUS_CLASSES);

/** Draws these workers. `models` has their traffic. */
export function drawEngines(workers, models) {
  const trafficById = new Map(models.flatMap(measuredEngines).map((traffic) => [traffic.worker_id, traffic]));
  const engines = workers.map((worker) => engineOf(worker, trafficById.get(worker.worker_id) ?? {}));
  const hasFilter = engines.length > FIRST_ROWS;
  const worst = hasFilter ? worstEngines(engines) : [];
  // The worst of the engines that serve follow those that are unreachable.
  const place = (engine) => (worst.includes(engine) ? 0.5 : STATUSES.indexOf(engine.status));
  engines.sort((one, other) => place(one) - place(other));

  const filter = hasFilter ? byId("engine-filter").value : "";
  const found = engines.filter(({ worker, status, events }) => matchesFilter(filter, worker, [status, events.text]));
  const isExpanded = byId("all-engines").ariaExpanded === "true";
  const shown = found.slice(0, isExpanded ? MAX_ROWS : FIRST_ROWS);
  const items = shown.map(({ worker, ...engine }) => ({ key: worker.worker_id, ...engine }));
  updateChildren(byId("engine-rows"), items, engineRow);

  byId("engine-search").hidden = !hasFilter;
  byId("engine-table").hidden = shown.length === 0;
  byId("all-engines").hidden = found.length <= FIRST_ROWS;
  setText("all-engines", isExpanded ? "Show fewer" : `Show ${number(Math.min(found.length, MAX_ROWS) - FIRST_ROWS)} more`);
  setText("engine-summary", summaryOf(engines));
  setText("engine-note", noteOf(engines, found, shown));
  drawProblems(workers);
}

// What makes an engine bad. The engine with the highest value of each is among the first rows.
const BADNESS = [
  ({ traffic }) => traffic.errors,
  ({ traffic }) => traffic.waiting,
  ({ traffic }) => traffic.ttft_mean_ms,
  ({ traffic }) => (isMeasured(traffic.hit_rate) ? -traffic.hit_rate : undefined),
  ({ events }) => Number(events.state === "suspect"),
];

/** Returns the worst engine by each measure in which the reachable engines differ. */
function worstEngines(engines) {
  return BADNESS.flatMap((badness) => {
    const known = engines.filter((engine) => engine.status !== "unreachable" && isMeasured(badness(engine)));
    known.sort((one, other) => badness(other) - badness(one));
    return known.length > 0 && badness(known[0]) > badness(known.at(-1)) ? [known[0]] : [];
  });
}

/** Returns the traffic of a model's engines. Requests are known only if a router reports them. */
function measuredEngines({ engines }) {
  if (engines.some((engine) => engine.requests > 0)) return engines;
  return engines.map((engine) => ({ ...engine, requests: null, errors: null }));
}

function engineOf(worker, traffic) {
  return {
    worker,
    id: worker.worker_id,
    description: descriptionOf(worker),
    status: STATUSES.includes(traffic.status) ? traffic.status : "unknown",
    events: eventsOf(worker),
    flags: worker.problems.map((problem) => problem.flag).filter(Boolean),
    traffic,
    ages: evictionAges(youngestCaches(worker)),
  };
}

/** Returns for each tier the cache of the rank that evicts soonest. */
function youngestCaches(worker) {
  const caches = worker.streams.flatMap((stream) => stream.caches).filter((cache) => isMeasured(cache.eviction_age_ms));
  const byTier = Map.groupBy(caches, (cache) => cache.tier);
  return [...byTier.values()].map((ranks) => ranks.reduce((one, other) => (other.eviction_age_ms < one.eviction_age_ms ? other : one)));
}

/** Returns the state of a worker's KV events, by its worst stream. */
function eventsOf(worker) {
  if (worker.without_events) return { text: "no events", state: "none" };
  const state = STATES.find((state) => worker.streams.some((stream) => stream.trust?.state === state)) ?? "pending";
  return { text: `events ${state}`, state };
}

function summaryOf(engines) {
  const byStatus = Map.groupBy(engines, (engine) => engine.status);
  const statuses = ["up", ...STATUSES.filter((status) => status !== "up")].filter((status) => byStatus.has(status));
  return statuses.map((status) => `${number(byStatus.get(status).length)} ${status}`).join(", ");
}

function noteOf(engines, found, shown) {
  if (engines.length === 0) return "No engine is registered.";
  if (found.length === 0) return "No engine matches the filter.";
  if (shown.length === MAX_ROWS && found.length > MAX_ROWS) return `${count(found.length - MAX_ROWS, "more engine")}; use the filter to find them.`;
  return "";
}

function engineRow({ id, description, status, events, flags, traffic, ages }) {
  const isEventProblem = events.state === "suspect" || events.state === "partial";
  const bar = (share) => (isMeasured(share) ? shareBar(share) : NOT_MEASURED);
  const flagLabel = flags.length > 0 && el("span.flags", { title: flags.join(" ") }, `${count(flags.length, "flag")} to change`);
  return row(
    ["engine", "", el("span.id", {}, id), flagLabel, el("span.sub", {}, description)],
    ["state", "", el(`span.state.${STATUS_CLASSES[status]}`, {}, status), el(isEventProblem ? `span.sub.${events.state}` : "span.sub", {}, events.text)],
    ["requests", ".num", measured(traffic.requests, number)],
    ["errors", traffic.errors > 0 ? ".num.failed" : ".num", measured(traffic.errors, number)],
    ["running", ".num", measured(traffic.running, number)],
    ["waiting", ".num", measured(traffic.waiting, number)],
    ["mean TTFT", ".num", time(traffic.ttft_mean_ms)],
    ["hit rate", ".meter", bar(traffic.hit_rate)],
    ["KV use", ".meter.load", bar(traffic.cache_use)],
    ["evicts after", ".num.ages", ages],
  );
}

/** Lists each problem once, with the engines that have it. */
function drawProblems(workers) {
  const all = workers.flatMap((worker) => worker.problems.map((problem) => ({ ...problem, id: worker.worker_id })));
  const groups = [...Map.groupBy(all, ({ message, remedy }) => JSON.stringify([message, remedy]))];
  const items = groups.map(([key, problems]) => {
    const ids = problems.map((problem) => problem.id);
    const isEverywhere = ids.length === workers.length && ids.length > 1;
    const { message, remedy, flag } = problems[0];
    const alarm = problems.some((problem) => problem.alarm);
    return { key, message, remedy, flag, alarm, names: isEverywhere ? "All engines" : someNames(ids, MAX_NAMES) };
  });
  items.sort((one, other) => Number(other.alarm) - Number(one.alarm));
  const shown = items.slice(0, MAX_PROBLEMS);
  if (items.length > MAX_PROBLEMS) {
    shown.push({ key: "more", names: count(items.length - MAX_PROBLEMS, "more problem"), message: "`kvindex doctor` lists all", remedy: "" });
  }
  updateChildren(byId("engine-problems"), shown, problemElement);
}

function problemElement({ names, message, remedy, flag, alarm }) {
  const title = [el("b", {}, `${names}: `), ...withCode(message), flag && el("code.flag", {}, flag)];
  const content = remedy === "" ? title : el("details", {}, el("summary", {}, title), el("p.muted", {}, withCode(remedy)));
  return el(alarm ? "li.bad" : "li", {}, content);
}
