// Polls the node's API while the page is visible, and shows the responses.

import { ApiError, callApi, getReadiness, getToken, setToken } from "./calls.js";
import { drawCluster, drawPools, isSingleNode } from "./cluster.js";
import { byId, el, modelKey, modelName, setText, time, timeOfDay, updateChildren } from "./draw.js";
import { drawEngines } from "./engines.js";
import { explainHotPrefix, initExplain } from "./explain.js";
import { drawFigures, hasOnlyQueries } from "./figures.js";
import { drawHits } from "./hits.js";
import { drawHotPrefixes } from "./hot.js";
import { drawLosses } from "./losses.js";
import { drawNotices } from "./notices.js";
import { drawPulls } from "./pulls.js";
import { drawSchedule } from "./schedule.js";
import { drawIndexTiles, drawStreams, streamsOf } from "./streams.js";

// Pause between two polls. Listing workers costs the node a few microseconds per stream. The pause grows with their number,
// so that an open page uses well below 1 % of a core.
const POLL_PAUSE_MS = 3_000;
const POLL_PAUSE_PER_STREAM_MS = 2;
const POLL_PAUSE_AFTER_ERROR_MS = 10_000;

// The sections that only one call fills, by its title. They turn grey while that call fails.
const SECTIONS = { "Cache losses": ["losses", "hits"], "Hot prefixes": ["hot"], Scheduler: ["schedule", "pulls"] };

// The value of the choice "all models".
const ALL_MODELS = "";

// The last responses. Each is `undefined` until its first call has succeeded.
const data = {
  traffic: undefined,
  workers: undefined,
  hits: undefined,
  hot: undefined,
  schedule: undefined,
  cluster: undefined,
  clusterError: "",
  awaitedWorkers: [],
  pools: [],
  streams: [],
};
let timer;
let polling = false;
let updatedAt = 0;
let hasFailed = false;

async function poll() {
  clearTimeout(timer);
  if (polling || document.hidden || byId("sign-in").open) return;
  polling = true;
  let pause = POLL_PAUSE_AFTER_ERROR_MS;
  try {
    pause = await update();
  } finally {
    polling = false;
    // Hidden pages do not poll.
    if (!document.hidden) timer = setTimeout(poll, pause);
  }
}

/** Reads all data and shows it. Returns the pause until the next poll. */
async function update() {
  const [readiness, failures] = await Promise.all([getReadiness(), loadAll()]);
  const errors = failures.map(({ error }) => error);
  const unauthorized = errors.find((error) => error.status === 401);
  if (unauthorized !== undefined) {
    openSignIn(unauthorized.message);
    return POLL_PAUSE_MS;
  }
  const unreachable = errors.find((error) => error.status === 0);
  if (unreachable !== undefined) {
    hasFailed = true;
    draw({ ready: false, reason: "" }, [{ level: "bad", text: `Connection failed: ${unreachable.message}` }]);
    return Math.max(pollPause(), POLL_PAUSE_AFTER_ERROR_MS);
  }
  const problems = failures.filter(({ title }) => title !== undefined).map(problemOf);
  const failed = failures.filter(({ error }) => error.status !== 403).map(({ title }) => title);
  hasFailed = failed.includes("Requests") || failed.includes("Engines");
  for (const [title, ids] of Object.entries(SECTIONS)) {
    for (const id of ids) byId(id).classList.toggle("outdated", failed.includes(title));
  }
  if (!hasFailed || updatedAt === 0) updatedAt = Date.now();
  draw(readiness, problems);
  const retryAfterMs = Math.max(0, ...errors.map((error) => error.retryAfter)) * 1000;
  return Math.max(pollPause(), retryAfterMs);
}

// A token may lack a right on purpose, so that is no fault.
const problemOf = ({ title, error }) => ({ level: error.status === 403 ? "" : "bad", text: `${title} unavailable: ${error.message}` });

/** Makes all calls, and stores their responses in `data`. Returns the calls that have failed. */
async function loadAll() {
  const failures = [];
  const load = async (path, title) => {
    try {
      return await callApi(path);
    } catch (error) {
      if (!(error instanceof ApiError)) throw error;
      failures.push({ path, title, error });
      return undefined;
    }
  };
  const startedAt = Date.now();
  const clusterPath = "v1/cluster?probe=true";
  const [traffic, listing, hits, hot, schedule, cluster] = await Promise.all([
    load("v1/traffic", "Requests"),
    load("v1/workers", "Engines"),
    load(`v1/hits?minutes=${byId("hit-minutes").value}`, "Cache losses"),
    load("v1/hot?limit=10", "Hot prefixes"),
    load("v1/schedule", "Scheduler"),
    // Most tokens may not see the cluster, so its error appears only in its own section.
    load(clusterPath, undefined),
  ]);
  data.traffic = traffic ?? data.traffic;
  data.hits = hits ?? data.hits;
  // The earlier figures must keep their own label.
  if (hits === undefined && data.hits !== undefined) byId("hit-minutes").value = `${data.hits.minutes}`;
  data.hot = hot ?? data.hot;
  data.schedule = schedule ?? data.schedule;
  data.cluster = cluster;
  data.clusterError = failures.find(({ path }) => path === clusterPath)?.error.message ?? "";
  if (listing !== undefined) {
    data.workers = listing.workers;
    data.awaitedWorkers = listing.awaited_workers;
    data.pools = listing.pools;
    data.streams = streamsOf(listing.workers, startedAt);
  }
  return failures;
}

const pollPause = () => POLL_PAUSE_MS + (data.streams.length + workersWithoutEvents()) * POLL_PAUSE_PER_STREAM_MS;

const workersWithoutEvents = () => (data.workers ?? []).filter((worker) => worker.without_events).length;

function draw(readiness, problems) {
  drawModelChoice();
  drawSelectedModels();
  drawNotices(data, readiness, problems);
  drawIndexTiles(data.streams, data.hot);
  drawStreams(data.streams, byId("stream-filter").value);
  drawSchedule(data.schedule);
  drawHotPrefixes(data.hot, explainHotPrefix);
  drawPools(data.pools);
  drawCluster(data.cluster, data.clusterError);
  drawSuggestions(data.workers ?? []);
  const hasPeers = data.cluster !== undefined && !isSingleNode(data.cluster);
  const node = hasPeers ? `node ${data.cluster.node_id} of ${data.cluster.nodes.length}, ` : "";
  setText("node", node + location.host);
  byId("sign-out").hidden = getToken() === "";
  drawAge();
}

/** Offers the models, if there are several. A model that has left is no longer selected. */
function drawModelChoice() {
  const models = data.traffic?.models ?? [];
  const choices = models.map((model) => ({ value: modelKey(model), name: modelName(model) }));
  choices.unshift({ value: ALL_MODELS, name: `all ${models.length} models` });
  const selected = byId("model").value;
  const option = ({ value, name }) => Object.assign(el("option", {}, name), { value });
  updateChildren(byId("model"), choices.map((choice) => ({ key: choice.value, ...choice })), option);
  const isOffered = models.length > 1 && choices.some(({ value }) => value === selected);
  byId("model").value = isOffered ? selected : ALL_MODELS;
  byId("model-choice").hidden = models.length < 2;
}

/** Draws the sections that follow the choice of a model. */
function drawSelectedModels() {
  const selected = byId("model").value;
  const isSelected = (model) => selected === ALL_MODELS || modelKey(model) === selected;
  const models = data.traffic?.models.filter(isSelected) ?? [];
  const workers = data.workers?.filter(isSelected);
  // Hit statistics outlast a model's engines. Show them only for models that still have engines or recent requests.
  const keysInUse = new Set([...models, ...(workers ?? [])].map(modelKey));
  const hits = data.hits && { ...data.hits, models: data.hits.models.filter((model) => keysInUse.has(modelKey(model))) };
  if (data.traffic !== undefined) {
    const series = selected === ALL_MODELS ? data.traffic.total : models[0].series;
    const streams = data.streams.filter(({ worker }) => isSelected(worker));
    drawFigures({ traffic: data.traffic, series, workers, awaitedWorkers: data.awaitedWorkers, streams, end: endText() });
    placeIndexSections(hasOnlyQueries(series));
  }
  if (workers !== undefined) drawEngines(workers, models);
  drawPulls(data.schedule?.models.filter(isSelected) ?? []);
  if (hits !== undefined) {
    drawLosses(hits, data.schedule);
    drawHits(hits, endText());
  }
}

/** Moves the streams and the hot prefixes above the engines and unfolds them, or moves them back below "Internals". */
function placeIndexSections(areFirst) {
  const index = byId("index");
  const hot = byId("hot");
  if (areFirst === (hot.nextElementSibling === byId("engines"))) return;
  if (areFirst) {
    byId("engines").before(index, hot);
  } else {
    byId("internals").after(index);
    byId("schedule").after(hot);
  }
  index.open = areFirst;
  hot.open = areFirst;
}

/** Fills the lists from which the form of Explain suggests models and tenants. */
function drawSuggestions(workers) {
  const items = (values) => [...new Set(values)].sort().map((value) => ({ key: value, value }));
  const option = ({ value }) => el("option", { value });
  updateChildren(byId("models"), items(workers.map((worker) => worker.model)), option);
  updateChildren(byId("tenants"), items(workers.map((worker) => worker.tenant)), option);
  // The default shows only until the user has changed the field.
  byId("explain-model").defaultValue = workers[0]?.model ?? "";
}

/** Returns true from the first failed call on, and if a call has not returned for a long time. */
const isOutdated = () => updatedAt > 0 && (hasFailed || Date.now() - updatedAt > POLL_PAUSE_AFTER_ERROR_MS + pollPause());

/** Returns the name of the moment at which the figures end. */
const endText = () => (isOutdated() ? timeOfDay(updatedAt) : "now");

/** Shows whether the data is outdated. The page is then grey, and has a warning that is always in view. */
function drawAge() {
  const outdated = isOutdated();
  if (updatedAt > 0) setText("age", outdated ? `last update ${time(Date.now() - updatedAt)} ago` : "up to date");
  byId("age").classList.toggle("bad", outdated);
  setText("outdated", outdated ? `Not up to date: figures on this page are from ${timeOfDay(updatedAt)}.` : "");
  if (outdated === document.body.classList.contains("outdated")) return;
  document.body.classList.toggle("outdated", outdated);
  drawSelectedModels();
}

function openSignIn(reason) {
  setText("sign-in-error", getToken() === "" ? "" : `Token rejected: ${reason}`);
  byId("sign-out").hidden = getToken() === "";
  if (!byId("sign-in").open) byId("sign-in").showModal();
}

byId("sign-in-form").addEventListener("submit", (event) => {
  event.preventDefault();
  setToken(byId("sign-in-token").value.trim());
  byId("sign-in-token").value = "";
  byId("sign-in").close();
  poll();
});

// The page is empty without a token, so the dialog cannot be cancelled.
byId("sign-in").addEventListener("cancel", (event) => event.preventDefault());

byId("sign-out").addEventListener("click", () => {
  setToken("");
  // Also removes the data that was read with the token.
  location.reload();
});

byId("hit-minutes").addEventListener("change", poll);

byId("model").addEventListener("change", drawSelectedModels);
byId("engine-filter").addEventListener("input", drawSelectedModels);
byId("all-engines").addEventListener("click", () => {
  const isExpanded = byId("all-engines").ariaExpanded === "true";
  byId("all-engines").ariaExpanded = `${!isExpanded}`;
  drawSelectedModels();
});
byId("stream-filter").addEventListener("input", () => drawStreams(data.streams, byId("stream-filter").value));

/** Unfolds the section that a link such as `#explain` names. */
function unfold(hash) {
  const section = hash.length > 1 ? byId(hash.slice(1)) : null;
  if (section instanceof HTMLDetailsElement) section.open = true;
}

for (const link of document.querySelectorAll("nav a")) link.addEventListener("click", () => unfold(link.hash));

document.addEventListener("visibilitychange", () => {
  if (document.hidden) return clearTimeout(timer);
  drawAge();
  poll();
});

const THEME_KEY = "kvindex-theme";
const THEMES = ["auto", "light", "dark"];

function setTheme(theme) {
  document.documentElement.dataset.theme = theme;
  byId("theme").textContent = `Theme: ${theme}`;
  sessionStorage.setItem(THEME_KEY, theme);
}

byId("theme").addEventListener("click", () => setTheme(THEMES[(THEMES.indexOf(document.documentElement.dataset.theme) + 1) % THEMES.length]));

const savedTheme = sessionStorage.getItem(THEME_KEY);
setTheme(THEMES.includes(savedTheme) ? savedTheme : "auto");
initExplain();
unfold(location.hash);
poll();
// Updates the displayed age of the data even if no responses arrive.
setInterval(() => document.hidden || drawAge(), 5_000);
