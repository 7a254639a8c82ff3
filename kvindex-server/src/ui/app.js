// Polls the node's API while the page is visible, and shows the responses.

import { ApiError, callApi, getReadiness, getToken, setToken } from "./calls.js";
import { byId, el, setText, time, updateChildren } from "./draw.js";
import { explainHotPrefix, initExplain } from "./explain.js";
import { drawCluster, drawHotPrefixes, drawNotices, drawPools, drawTiles, drawWorkers, streamsOf } from "./fleet.js";
import { drawHits, hitAlarms } from "./hits.js";
import { drawSchedule } from "./schedule.js";

// Pause between two polls. Listing workers costs the node a few microseconds per stream. The pause grows with their number,
// so that an open page uses well below 1 % of a core.
const POLL_PAUSE_MS = 3_000;
const POLL_PAUSE_PER_STREAM_MS = 2;
const POLL_PAUSE_AFTER_ERROR_MS = 10_000;

// Last responses.
const data = { streams: [], workers: [], pools: [], hot: undefined, hits: undefined, schedule: undefined, cluster: undefined, clusterError: "" };
let timer;
let polling = false;
let updatedAt = 0;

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
  const problems = [];
  const errors = [];
  const load = async (path, onSuccess, onError) => {
    try {
      onSuccess(await callApi(path));
    } catch (error) {
      if (!(error instanceof ApiError)) throw error;
      errors.push(error);
      onError(error);
    }
  };
  const report = (what) => (error) => problems.push({ level: error.status === 403 ? "" : "bad", text: `${what}: ${error.message}`, details: "" });
  const now = Date.now();
  const [readiness] = await Promise.all([
    getReadiness(),
    load("v1/workers", (response) => ([data.workers, data.pools, data.streams] = [response.workers, response.pools, streamsOf(response.workers, now)]), report("Workers unavailable")),
    load("v1/hot?limit=10", (response) => (data.hot = response), report("Hot prefixes unavailable")),
    load(`v1/hits?minutes=${byId("hit-minutes").value}`, (response) => (data.hits = response), report("Hit rate unavailable")),
    load("v1/schedule", (response) => (data.schedule = response), report("Scheduler unavailable")),
    load("v1/cluster?probe=true", (response) => ([data.cluster, data.clusterError] = [response, ""]), onClusterError),
  ]);
  const unauthorized = errors.find((error) => error.status === 401);
  if (unauthorized !== undefined) {
    openSignIn(unauthorized.message);
    return POLL_PAUSE_MS;
  }
  const unreachable = errors.find((error) => error.status === 0);
  if (unreachable === undefined && problems.every((problem) => problem.level !== "bad")) updatedAt = Date.now();
  draw(readiness, unreachable === undefined ? problems : [{ level: "bad", text: `Connection failed: ${unreachable.message}`, details: "The data below is outdated." }]);
  const retryAfter = Math.max(0, ...errors.map((error) => error.retryAfter)) * 1000;
  return Math.max(pollPause(), retryAfter, unreachable === undefined ? 0 : POLL_PAUSE_AFTER_ERROR_MS);
}

const pollPause = () => POLL_PAUSE_MS + data.streams.length * POLL_PAUSE_PER_STREAM_MS;

function onClusterError(error) {
  data.cluster = undefined;
  data.clusterError = error.message;
}

function draw(readiness, problems) {
  drawNotices(data.streams, data.cluster, readiness, [...problems, ...hitAlarms(data.hits)]);
  drawTiles(data.workers, data.streams, data.hot);
  drawWorkers(data.streams, byId("filter").value);
  drawPools(data.pools);
  drawSchedule(data.schedule);
  drawHits(data.hits);
  drawHotPrefixes(data.hot, explainHotPrefix);
  drawCluster(data.cluster, data.clusterError);
  const node = data.cluster ? `node ${data.cluster.node_id}, cluster of ${data.cluster.nodes.length}, ` : "";
  setText("node", node + location.host);
  byId("sign-out").hidden = getToken() === "";
  const options = (values) => [...new Set(values)].sort().map((value) => ({ key: value, value }));
  const option = ({ value }) => el("option", { value });
  updateChildren(byId("models"), options(data.workers.map((worker) => worker.model)), option);
  updateChildren(byId("tenants"), options(data.workers.map((worker) => worker.tenant)), option);
  if (byId("explain-model").value === "" && data.workers.length > 0) byId("explain-model").value = data.workers[0].model;
  drawAge();
}

/** Shows the age of the data if it is outdated. */
function drawAge() {
  const age = Date.now() - updatedAt;
  const outdated = updatedAt > 0 && age > POLL_PAUSE_AFTER_ERROR_MS + pollPause();
  setText("age", updatedAt === 0 ? "" : outdated ? `last update ${time(age)} ago` : "up to date");
  byId("age").classList.toggle("bad", outdated);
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

byId("filter").addEventListener("input", () => drawWorkers(data.streams, byId("filter").value));

document.addEventListener("visibilitychange", () => (document.hidden ? clearTimeout(timer) : poll()));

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
poll();
// Updates the displayed age of the data even if no responses arrive.
setInterval(() => document.hidden || drawAge(), 5_000);
