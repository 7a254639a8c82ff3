// Shows what broke the cache: the causes of lost prefixes, ranked by the tokens that were computed again.

import { byId, count, el, modelKey, modelName, number, setTextWithCode, shareBar, updateChildren, withCode } from "./draw.js";
import { isFault } from "./notices.js";

// Maximum causes and findings of all models together. `kvindex hits` has all.
const MAX_LOSSES = 6;
const MAX_FINDINGS = 4;

const NOT_COMPARED = "Turns were not compared, because no request has passed kvindex's router or picker.";
const NONE_REPORTED = "No lost prefix was reported in this time. Only kvindex's router and picker compare each turn with the one before it.";

export function drawLosses(hits, schedule) {
  const shownKeys = new Set(hits.models.map(modelKey));
  const isScheduled = schedule?.models.some((model) => shownKeys.has(modelKey(model)));
  const hasSeveralModels = hits.models.length > 1;
  const ofModels = (list) =>
    hits.models.flatMap((model) =>
      list(model).map((entry) => ({ ...entry, key: `${modelKey(model)} ${entry.cause}`, model: hasSeveralModels ? modelName(model) : "" })),
    );

  const losses = ofModels((model) => model.losses).sort((one, other) => other.tokens - one.tokens);
  const shown = losses.slice(0, MAX_LOSSES).map((loss) => ({ ...loss, share: loss.tokens / losses[0].tokens }));
  updateChildren(byId("loss-rows"), shown, lossElement);

  // Faults are among the page's notices, and changed requests among the losses.
  const isAdvice = (finding) => !isFault(finding) && !finding.repeats_loss;
  const findings = ofModels((model) => model.findings.filter(isAdvice));
  updateChildren(byId("hit-findings"), findings.slice(0, MAX_FINDINGS), findingElement);

  const isCut = losses.length > MAX_LOSSES || findings.length > MAX_FINDINGS;
  const notes = [
    losses.length === 0 && (isScheduled ? NONE_REPORTED : NOT_COMPARED),
    losses.length === 0 && "`kvindex explain --prompts FILE` ranks the causes in a log of requests.",
    isCut && "`kvindex hits` shows further causes.",
    ...hits.missing_nodes.map((node) => `Node ${node} did not respond, so its requests are missing.`),
  ];
  setTextWithCode("loss-note", notes.filter(Boolean).join(" "));
}

function lossElement({ title, model, requests, tokens, estimated_tokens: estimated, share, sources, remedy }) {
  const amount = `${estimated > 0 ? "about " : ""}${number(tokens)} tokens`;
  const scope = [count(requests, "request"), model].filter(Boolean).join(" · ");
  return el(
    "li",
    {},
    el("div.cause", {}, el("b", {}, title), el("span.muted", {}, scope)),
    shareBar(share, amount),
    el("ul", {}, sources.map((source) => el("li", {}, withCode(source.message)))),
    remedy && el("p.muted", {}, withCode(remedy)),
  );
}

function findingElement({ model, message, remedy }) {
  const summary = el("summary", {}, model && el("b", {}, `${model}: `), withCode(message));
  return el("li", {}, el("details", {}, summary, el("p.muted", {}, withCode(remedy))));
}
