// Shows the pulls of prefixes between engines: their outcomes, and each engine's part in them. Hidden without peer tiers.

import { NOT_MEASURED, byId, compact, count, el, isMeasured, modelKey, modelName, number, percent, row, setText, someNames, time, updateChildren, withCode } from "./draw.js";
import { nameOf } from "./schedule.js";

const MAX_MODELS = 4;
const MAX_ENGINES = 8;
const MAX_PROBLEMS = 3;

/** Draws the pulls of these models of the scheduler's status. */
export function drawPulls(schedules) {
  const models = schedules.filter((model) => isMeasured(model.pulls));
  byId("pulls").hidden = models.length === 0;
  byId("pulls-link").hidden = models.length === 0;

  const busiest = models.toSorted((one, other) => allPulls(other.pulls) - allPulls(one.pulls)).slice(0, MAX_MODELS);
  const sums = models.filter((model) => busiest.includes(model)).map((model) => ({ key: modelKey(model), name: modelName(model), pulls: model.pulls }));
  updateChildren(byId("pull-models"), sums, modelSection);

  const engines = models.flatMap((model) => model.engines).filter((engine) => isMeasured(engine.peer));
  engines.sort((one, other) => urgency(other.peer) - urgency(one.peer));
  const shown = engines.slice(0, MAX_ENGINES).map((engine) => ({ key: nameOf(engine), name: nameOf(engine), peer: engine.peer }));
  updateChildren(byId("pull-engines"), shown, engineRow);

  const unused = models.filter((model) => !model.pulls.accepted).map(modelName);
  const notes = [];
  if (unused.length > 0) notes.push(`No recent request for ${someNames(unused, MAX_MODELS)} has allowed a pull, for example because of --no-pulls.`);
  const unproven = models.filter((model) => !model.pulls.proven && allPulls(model.pulls) > 0).map(modelName);
  if (unproven.length > 0) {
    notes.push(`By the engines' counters, no block of a pull for ${someNames(unproven, MAX_MODELS)} has arrived.`);
    notes.push("The likely causes are different hash seeds (PYTHONHASHSEED), a closed port, or a wrong host of a peer tier.");
  }
  if (models.length > MAX_MODELS) notes.push(`These are the busiest of ${models.length} models.`);
  if (engines.length > MAX_ENGINES) notes.push(`These are ${MAX_ENGINES} of ${number(engines.length)} engines; those that are no source or lack connections come first.`);
  setText("pull-note", notes.join(" "));

  const problems = models.flatMap((model) => model.pull_problems).slice(0, MAX_PROBLEMS);
  updateChildren(byId("pull-problems"), problems.map((problem, index) => ({ key: `${index}`, ...problem })), problemElement);
}

const allPulls = ({ done, slow, failed, unknown }) => done + slow + failed + unknown;

function urgency(peer) {
  if (!peer.is_source || isMeasured(peer.cooldown_ms)) return 2;
  return peer.connected_peers < peer.peers ? 1 : 0;
}

function modelSection({ name, pulls }) {
  const others = [[pulls.slow, "slow"], [pulls.unknown, "with an unknown outcome"]].filter(([amount]) => amount > 0);
  const tiles = [
    ["Pulls", compact(allPulls(pulls)), [`${compact(pulls.done)} done`, ...others.map(([amount, word]) => `${compact(amount)} ${word}`)].join(", ")],
    ["Failed", compact(pulls.failed), "their prompts were computed instead"],
    ["Pulled tokens", compact(pulls.pulled_tokens), "that were not computed again"],
    ["Time of a pull", pulls.timed > 0 ? time(pulls.total_ms / pulls.timed) : NOT_MEASURED, `mean, estimated; ${time(pulls.ms_per_10k_tokens)} expected for 10,000 tokens`],
  ];
  const tile = ([title, value, details]) => el("div.tile", {}, el("div.name", {}, title), el("div.value", {}, value), el("div.details", {}, details));
  return el("div", {}, el("h3", {}, name), el("div.tiles", {}, tiles.map(tile)));
}

function sourceState(peer) {
  if (!peer.is_source) return el("span.state.suspect", {}, "unavailable");
  if (isMeasured(peer.cooldown_ms)) return el("span.state.partial", {}, `in cooldown for ${time(peer.cooldown_ms)}`);
  return el("span.state.live", {}, "available");
}

function engineRow({ name, peer }) {
  return row(
    ["engine", "", el("span.id", {}, name)],
    ["as a source", "", sourceState(peer)],
    ["connected to", ".num", `${number(peer.connected_peers)} of ${count(peer.peers, "peer")}`],
    ["pulls from it", ".num", compact(peer.source_pulls)],
    ["failed or slow", peer.bad_source_pulls > 0 ? ".num.failed" : ".num", compact(peer.bad_source_pulls)],
    ["host tiers needed", ".num", percent(peer.host_fill)],
  );
}

const problemElement = ({ worker_id, message, remedy }) =>
  el("li", {}, el("b", {}, `${worker_id}: `), withCode(message), el("p.muted", {}, withCode(remedy)));
