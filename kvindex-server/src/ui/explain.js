// Shows why a prompt hits or misses: for each worker the cached blocks, coloured by tier, and the reason why they end.

import { ApiError, callApi } from "./calls.js";
import { stateLabel } from "./streams.js";
import { byId, count, el, number, percent, setText, someNames, svg, timeOfDay, withCode } from "./draw.js";

// Maximum workers shown, best matches first.
const MAX_WORKERS = 500;
// Maximum names in a group of equal workers.
const MAX_NAMES = 8;
// Maximum blocks that are drawn separately.
const MAX_SEPARATE_BLOCKS = 160;
const WIDTH = 1000;
const TIERS = ["device", "host", "disk", "external"];
const UNUSABLE = "cached, but an earlier block is missing";
// Formats that are the body of a request, each with its API; the node finds an empty one from the fields.
const REQUEST_APIS = { request: "", messages: "messages" };
const PROMPT_FIELDS = ["messages", "prompt", "input", "input_ids", "token_ids"];
const AFTER_SERVING = "If the request has already been served, it may have missed, and stored these blocks itself. If a block was removed since the client's previous request, that may be the cause. To see whether the client changed the prompt, run `kvindex explain --request REQUEST.json --previous EARLIER.json`.";
const MISSING_TEMPLATE = "Text is tokenized without the model's chat template, so it does not match a cached chat. Paste the whole request.";
const PLACEHOLDERS = {
  text: "The prompt of a completions request. One of the model's engines tokenizes it.",
  request: '{"model": "…", "messages": [{"role": "user", "content": "…"}]}, or a request of another API',
  messages: '{"model": "…", "max_tokens": 100, "messages": [{"role": "user", "content": "…"}]}',
  token_ids: "101 2023 2003, or [101, 2023, 2003]",
};

/** Runs the query when the form is submitted. */
export function initExplain() {
  byId("explain-form").addEventListener("submit", (event) => {
    event.preventDefault();
    recognizeRequest();
    run(resolveSingleHash);
  });
  byId("explain-format").addEventListener("change", showFormat);
  byId("explain-prompt").addEventListener("input", recognizeRequest);
  showFormat();
}

/** Selects the format of a request if one was pasted under another format. */
function recognizeRequest() {
  if (byId("explain-format").value in REQUEST_APIS || !isRequest(byId("explain-prompt").value)) return;
  byId("explain-format").value = "request";
  showFormat();
}

function isRequest(text) {
  try {
    const body = JSON.parse(text);
    return PROMPT_FIELDS.some((field) => field in body);
  } catch {
    return false;
  }
}

function showFormat() {
  const format = byId("explain-format").value;
  byId("explain-prompt").placeholder = PLACEHOLDERS[format] ?? "One hash per block, with 16 hexadecimal digits or decimal. A single sequence hash names a hot prefix.";
  // A request has these values itself.
  for (const name of ["model", "lora", "cache-salt"]) byId(`explain-${name}`).disabled = format in REQUEST_APIS;
}

/** Fills the form with a hot prefix and runs the query. */
export function explainHotPrefix({ tenant, model, lora, hash }) {
  byId("explain").open = true;
  byId("explain").scrollIntoView();
  run(() => fillWithHotPrefix({ tenant, model, lora, hash }));
}

/** Replaces a single sequence hash in the form by all blocks of the hot prefix that ends with it. */
async function resolveSingleHash() {
  const [format, input, tenant, model, lora] = ["format", "prompt", "tenant", "model", "lora"].map((name) => byId(`explain-${name}`).value);
  if (format !== "sequence_hashes") return;
  const hashes = parseNumbers(input, format);
  if (hashes.length === 1) await fillWithHotPrefix({ tenant, model, lora, hash: hashes[0] });
}

async function fillWithHotPrefix({ tenant, model, lora, hash }) {
  const { prefixes } = await callApi(`v1/hot?${new URLSearchParams({ tenant, model, sequence_hash: hash })}`);
  const prefix = prefixes.find((prefix) => prefix.sequence_hashes.length > 0);
  if (prefix === undefined) throw new Error("cannot resolve this hash: the node keeps the blocks only of its hot prefixes");
  const values = { tenant, model, lora, "cache-salt": "", format: "sequence_hashes", "block-size": prefix.block_size, prompt: prefix.sequence_hashes.join(",") };
  for (const [name, value] of Object.entries(values)) byId(`explain-${name}`).value = value;
  showFormat();
}

async function run(fillForm) {
  const button = byId("explain-form").querySelector("button");
  button.disabled = true;
  setText("explain-status", "querying …");
  byId("explain-status").classList.remove("bad");
  try {
    await fillForm();
    const { prompt, estimate } = await readPrompt();
    const response = await callApi("v1/explain", JSON.stringify({ prompt, top_k: MAX_WORKERS }));
    setText("explain-status", `${engineCount(response.workers)} at ${timeOfDay(Date.now())}, answered in ${number(response.timing.hash_us + response.timing.search_us)} µs`);
    draw(response);
    const note = noteAbout(response);
    if (note) byId("explain-result").prepend(el("p.notice", {}, withCode(note)));
    if (estimate) byId("explain-result").prepend(el("p.notice.warn", {}, `This is an estimate: ${estimate}.`));
  } catch (error) {
    byId("explain-status").classList.add("bad");
    setText("explain-status", error instanceof ApiError && error.status === 401 ? "this node requires a token" : error.message);
    byId("explain-result").replaceChildren();
  } finally {
    button.disabled = false;
  }
}

/** Returns a note for a result that is easily misread. */
function noteAbout({ no_match: noMatch, workers: [best] }) {
  if (noMatch || best === undefined) return "";
  const format = byId("explain-format").value;
  if (format in REQUEST_APIS && best.reason === "complete") return `This is the cache as it was at ${timeOfDay(Date.now())}. ${AFTER_SERVING}`;
  return format === "text" && best.matched.matched_tokens === 0 ? MISSING_TEMPLATE : "";
}

/** Returns the prompt, and the reason if it stands only for a part of a request. */
async function readPrompt() {
  const names = ["format", "prompt", "model", "tenant", "lora", "cache-salt", "block-size"];
  const [format, input, model, tenant, lora, salt, size] = names.map((name) => byId(`explain-${name}`).value);
  if (!/^\s*\d{0,6}\s*$/.test(size)) throw new Error(`block size: ${JSON.stringify(size)} is not a number`);
  const blockSize = { block_size: Number(size) };
  const identity = { ...(lora && { lora_name: lora }), ...(salt && { cache_salt: salt }) };
  const tokenize = async (request, overrides) => {
    const { prompt, estimate } = await callApi("v1/tokenize", JSON.stringify({ tenant, ...request }));
    return { prompt: { ...prompt, ...blockSize, ...overrides }, estimate };
  };
  if (format in REQUEST_APIS) return tokenize({ request: input, api: REQUEST_APIS[format] }, {});
  if (format === "text") return tokenize({ model, text: input }, identity);
  return { prompt: { model, tenant, ...blockSize, ...identity, [format]: parseNumbers(input, format) } };
}

/** Parses numbers separated by spaces, commas, brackets or line breaks. Hashes may be written as this page shows them. */
function parseNumbers(text, format) {
  const max = format === "token_ids" ? 0xffff_ffffn : 0xffff_ffff_ffff_ffffn;
  const words = text.split(/[\s,;[\]"']+/).filter((word) => word !== "");
  if (words.length === 0) throw new Error("enter at least one token id or hash");
  const areHashes = format !== "token_ids" && words.every((word) => /^[0-9a-f]{16}$/i.test(word));
  return words
    .map((word, i) => {
      const literal = areHashes ? `0x${word}` : word;
      const value = /^(\d+|0x[0-9a-f]+)$/i.test(literal) ? BigInt(literal) : undefined;
      if (value === undefined || value > max) throw new Error(`value ${i + 1}, ${JSON.stringify(word.slice(0, 40))}, is not an integer from 0 to ${max}`);
      return format === "token_ids" ? Number(value) : value.toString(16).padStart(16, "0");
    });
}

function draw(response) {
  const notice = response.no_match ? el("p.notice.warn", {}, `This query cannot match: ${response.no_match.message}.`) : "";
  // The workers' reasons show whether another adapter has the prompt.
  if (notice && response.no_match.reason !== "unknown_adapter") return byId("explain-result").replaceChildren(notice);
  const used = new Set(response.workers.flatMap((worker) => worker.matched.tiers.map((tier) => tier.tier)));
  const tiers = [...TIERS, ...used].filter((tier, i, all) => used.has(tier) && all.indexOf(tier) === i);
  const sample = (kind) => svg("svg", { viewBox: "0 0 16 12", "aria-hidden": "true" }, svg(`rect.${kind}`, { x: 1, y: 1, width: 14, height: 10, rx: 2 }));
  const entry = ([kind, text]) => el("span", {}, sample(kind), text);
  const legend = [...tiers.map((tier) => [tierClass(tier), tier]), ["t-none", "not cached"], ["t-unusable", UNUSABLE]];
  const intro = el("p.muted", {}, `${number(response.prompt_tokens)} tokens, from left to right. Colours show the slowest tier that is needed to read the prompt up to each block. ${response.history}`);
  byId("explain-result").replaceChildren(notice, intro, poolOf(response), el("div.legend", {}, legend.map(entry)), ...groupsOf(response.workers).map((group) => matchOf(group, response.prompt_tokens)));
}

function poolOf({ pool }) {
  if (!pool) return "";
  if (pool.reason !== "") return el("p.notice.warn", {}, `Pool ${pool.pool_id} is ${pool.state}: ${pool.reason}.`);
  return el("p", {}, `Pool ${pool.pool_id} holds the first ${number(pool.matched_tokens)} tokens.`);
}

/** Groups workers that differ only in name and address, like `kvindex explain`. */
function groupsOf(workers) {
  const key = ({ matched, ...reason }) =>
    JSON.stringify([reason, matched.matched_tokens, matched.with_pool_tokens, matched.block_size, matched.tiers, matched.doubts, matched.drained, matched.trust?.state, matched.trust?.reason]);
  return [...Map.groupBy(workers, key).values()];
}

function namesOf(group) {
  const names = group.map(({ matched }) => (matched.dp_rank > 0 ? `${matched.worker_id} rank ${matched.dp_rank}` : matched.worker_id));
  return someNames(names, MAX_NAMES);
}

const engineCount = (workers) => count(new Set(workers.map(({ matched }) => matched.worker_id)).size, "engine");

const tierClass = (tier) => (TIERS.includes(tier) ? `t-${tier}` : "t-other");

function matchOf(group, promptTokens) {
  const [worker] = group;
  const { matched } = worker;
  const trust = matched.trust ?? { state: "pending", reason: "" };
  const doubts = matched.doubts.length > 0 && el("div.muted", {}, `Uncertain: ${matched.doubts.join(", ").replaceAll("_", " ")}.`);
  const trustReason = trust.reason !== "" && el("div.muted", {}, `${trust.state}: ${trust.reason}`);
  const withPool = matched.with_pool_tokens ?? matched.matched_tokens;
  return el("article.match", {},
    el("div.worker", {},
      el("b", {}, namesOf(group)),
      el("span.muted", {}, group.length > 1 ? engineCount(group) : [matched.address, matched.role].filter(Boolean).join(" · ")),
      stateLabel(trust.state),
      matched.drained && el("span.state.pending", {}, "drained"),
      el("span.length", {}, lengthOf(worker, promptTokens))),
    bar(worker, promptTokens),
    el("div.reason", {}, reasonOf(worker)),
    withPool === matched.matched_tokens ? undefined : el("div.muted", {}, `With the pool: ${number(withPool)} tokens.`),
    doubts || undefined, trustReason || undefined);
}

function lengthOf({ matched, prompt_blocks: promptBlocks }, promptTokens) {
  if (!matched.block_size) return "block size not known yet";
  const share = promptTokens > 0 ? matched.matched_tokens / promptTokens : 0;
  return `${number(matched.matched_tokens)} of ${number(promptTokens)} tokens (${percent(share)}), ${number(matched.matched_blocks)} of ${count(promptBlocks, "block")}`;
}

/** Returns the node's reason why the match ends. */
function reasonOf(worker) {
  const isIncomplete = worker.broke_at !== undefined && worker.broke_at !== null && worker.prompt_blocks > 0;
  const start = isIncomplete && el("b", {}, `missing from token ${number(worker.matched.matched_tokens)} on: `);
  const unusable = worker.held_beyond > 0 && el("span.muted", {}, `; ${count(worker.held_beyond, "later block is", "later blocks are")} cached`);
  return [start || "", worker.detail, unusable || ""];
}

/** Draws the prompt's blocks as a bar, with a mark where the match ends. */
function bar(worker, promptTokens) {
  const { matched } = worker;
  const size = matched.block_size || promptTokens;
  const blocks = Math.max(1, worker.prompt_blocks || Math.floor(promptTokens / size));
  const unit = WIDTH / blocks;
  const gap = blocks <= MAX_SEPARATE_BLOCKS ? Math.min(2, unit * 0.15) : 0;
  const shapes = [];
  const addBlocks = (kind, from, to, title) => {
    if (to <= from) return;
    const titleElement = svg("title", {}, title);
    // Separate blocks have gaps between them.
    const ranges = gap > 0 ? Array.from({ length: to - from }, (_, i) => [from + i, from + i + 1]) : [[from, to]];
    for (const [a, b] of ranges) {
      shapes.push(svg(`rect.${kind}`, { x: a * unit + gap / 2, y: 5, width: Math.max(0.5, (b - a) * unit - gap), height: 20 }, titleElement.cloneNode(true)));
    }
  };
  let end = 0;
  for (const tier of matched.tiers) {
    const tierEnd = Math.min(tier.prefix_blocks, matched.matched_blocks);
    addBlocks(tierClass(tier.tier), end, tierEnd, `${tier.tier}: tokens ${number(end * size)} to ${number(tierEnd * size - 1)}`);
    end = Math.max(end, tierEnd);
  }
  addBlocks("t-other", end, matched.matched_blocks, "cached");
  const matchEnd = matched.matched_blocks;
  addBlocks("t-none", matchEnd, blocks, "not cached");
  const unusable = Math.min(worker.held_beyond, Math.max(0, blocks - matchEnd - 1));
  if (unusable > 0) {
    // The response does not contain their positions, so they are drawn as far right as possible.
    const title = svg("title", {}, `${count(worker.held_beyond, "block")} ${UNUSABLE}`);
    shapes.push(svg("rect.t-unusable", { x: (blocks - unusable) * unit + 1, y: 6, width: Math.max(1, unusable * unit - 2), height: 18 }, title));
  }
  const x = Math.min(WIDTH - 1.5, Math.max(1.5, matchEnd * unit));
  shapes.push(svg(worker.reason === "complete" ? "line.match-end.complete" : "line.match-end", { x1: x, x2: x, y1: 1, y2: 29 }));
  const label = `${matched.worker_id}: ${matched.matched_blocks} of ${count(blocks, "block")} cached`;
  return svg("svg", { viewBox: `0 0 ${WIDTH} 30`, preserveAspectRatio: "none", role: "img", "aria-label": label }, shapes);
}
