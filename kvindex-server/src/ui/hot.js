// Shows the cached prefixes that many prompts share.

import { byId, el, measured, number, rate, row, setText, shareBar, updateChildren } from "./draw.js";

export function drawHotPrefixes(hot, onExplain) {
  const prefixes = hot?.prefixes ?? [];
  const keyOf = (prefix) => JSON.stringify([prefix.tenant, prefix.model, prefix.lora_name, prefix.sequence_hash]);
  const items = prefixes.map((prefix) => ({ key: keyOf(prefix), ...hotCells(prefix) }));
  updateChildren(byId("hot-rows"), items, (cells) => hotRow(cells, onExplain));
  setText("hot-note", prefixes.length > 0 ? "" : "No recent query matched a cached prefix.");
}

function hotCells(prefix) {
  return {
    id: { tenant: prefix.tenant, model: prefix.model, lora: prefix.lora_name ?? "", hash: prefix.sequence_hash },
    share: Math.round(prefix.share * 1000) / 1000,
    rate: rate(prefix.per_s),
    tokens: `${number(prefix.tokens)} tokens`,
    blocks: ` (${number(prefix.blocks)} × ${prefix.block_size})`,
    heldBy: measured(prefix.held_by, number),
    model: prefix.model,
    description: [prefix.lora_name && `LoRA ${prefix.lora_name}`, prefix.tenant !== "default" && `tenant ${prefix.tenant}`].filter(Boolean).join(" · "),
    hash: prefix.sequence_hash,
  };
}

function hotRow(cells, onExplain) {
  const button = el("button.small", { type: "button" }, "Explain");
  button.addEventListener("click", () => onExplain(cells.id));
  return row(
    ["share of queries", ".full", shareBar(cells.share)],
    ["per second", ".num.detail", cells.rate],
    ["length", ".num.full", el("span", {}, cells.tokens, el("span.muted", {}, cells.blocks))],
    ["held by", ".num.full", cells.heldBy],
    ["model", "", el("span", {}, cells.model, cells.description && el("span.sub", {}, cells.description))],
    ["prefix", ".detail", el("span.mono", { title: "sequence hash of the last block" }, cells.hash)],
    ["", ".num", button],
  );
}
