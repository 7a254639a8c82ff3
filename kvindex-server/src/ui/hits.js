// Shows where the prompt tokens of each model went.

import { byId, compact, el, modelKey, modelName, percent, setText, svg, updateChildren } from "./draw.js";

const MAX_MODELS = 8;
// A model without queries is shown once its engines have computed this many tokens.
const MIN_COMPUTED = 2000;

export function drawHits(hits, end) {
  if (hits === undefined) return;
  const traffic = (model) => model.prompt_tokens + model.computed_tokens;
  const active = hits.models.filter((model) => model.prompt_tokens > 0 || model.engines || model.computed_tokens >= MIN_COMPUTED).sort((one, other) => traffic(other) - traffic(one));
  const latest = Math.max(Date.now() - (Date.now() % hits.period_ms), ...active.map(({ periods }) => periods.at(-1)?.start_ms ?? 0));
  const axis = { latest, step: hits.period_ms, slots: (hits.minutes * 60_000) / hits.period_ms + 1, end };
  const shown = active.slice(0, MAX_MODELS).sort((one, other) => modelName(one).localeCompare(modelName(other)));
  updateChildren(byId("hit-models"), shown.map((model) => ({ key: modelKey(model), model, axis })), section);
  const notes = hits.missing_nodes.map((node) => `Node ${node} did not respond; its queries are missing.`);
  if (active.length === 0) notes.push("No queries and hardly any events in this time.");
  if (active.length > MAX_MODELS) notes.push(`These are the busiest of ${active.length} models; "kvindex hits" shows all.`);
  setText("hit-note", notes.join(" "));
}

function section({ model, axis }) {
  const entry = ({ name, description, tokens }) =>
    el("li", {}, svg("svg", { viewBox: "0 0 1 1", "aria-hidden": "true" }, svg(`rect.bin-${name}`, { width: 1, height: 1 })), description, el("b", {}, percent(tokens / model.prompt_tokens)));
  const legend = el("ul", {}, model.bins.filter(({ tokens }) => tokens > 0).map(entry).reverse());
  return el("div.hit-model", {},
    el("p", {}, el("b", {}, `${modelName(model)}: `), model.summary),
    model.eviction_age && el("p", {}, model.eviction_age),
    model.prompt_tokens > 0 ? el("div.hit-chart", {}, chart(model, axis), legend) : "",
    requestGroups(model));
}

/** Lists the requests by how much of them was queried, unless all were matched. */
function requestGroups({ requests: groups, prompt_tokens: allTokens }) {
  if (groups.every(({ kind }) => kind === "matched")) return "";
  const allRequests = groups.reduce((sum, { requests }) => sum + requests, 0);
  const entry = ({ kind, reason, requests, tokens }) =>
    `${kind}${reason && ` (${reason})`}: ${percent(requests / allRequests)} of the requests, ${percent(tokens / Math.max(1, allTokens))} of the tokens`;
  return el("div.muted", {}, groups.map((group) => el("div", {}, entry(group))));
}

/** Creates one stacked bar for each period. */
function chart({ bins, periods }, { latest, step, slots, end }) {
  const highest = Math.max(1, ...periods.map(({ tokens }) => tokens.reduce((sum, part) => sum + part)));
  const clock = (ms) => new Date(ms).toLocaleString("en-GB", { weekday: "short", hour: "2-digit", minute: "2-digit" });
  const bars = periods.flatMap(({ start_ms, tokens }) => {
    let y = 100;
    return tokens.map((part, i) => {
      const height = (100 * part) / highest;
      y -= height;
      const title = svg("title", {}, `${clock(start_ms)}: ${compact(part)} tokens ${bins[i].description}`);
      return part > 0 ? svg(`rect.bin-${bins[i].name}`, { x: slots - 0.92 - (latest - start_ms) / step, y, width: 0.84, height }, title) : "";
    });
  });
  const labels = [clock(latest - (slots - 1) * step), `up to ${compact(highest)} tokens per ${step === 60_000 ? "minute" : "hour"}`, end];
  return el("figure", {},
    svg("svg", { viewBox: `0 0 ${slots} 100`, preserveAspectRatio: "none", role: "img", "aria-label": "Prompt tokens over time" }, bars),
    el("figcaption.muted", {}, labels.map((label) => el("span", {}, label))));
}
