// Creates elements and formats numbers. Data such as worker ids is inserted as text, never as markup.

/** Creates an element: `el("td.num", {title: "…"}, "text", child)`. */
export function el(selector, attributes = {}, ...children) {
  const [tag, ...classes] = selector.split(".");
  const element = document.createElement(tag);
  if (classes.length > 0) element.className = classes.join(" ");
  return addContent(element, attributes, children);
}

/** Creates an SVG element. */
export function svg(selector, attributes = {}, ...children) {
  const [tag, ...classes] = selector.split(".");
  const element = document.createElementNS("http://www.w3.org/2000/svg", tag);
  if (classes.length > 0) element.setAttribute("class", classes.join(" "));
  return addContent(element, attributes, children);
}

/** Adds attributes and children; skips empty ones. */
function addContent(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (value !== undefined && value !== "") element.setAttribute(name, value);
  }
  const isEmpty = (child) => child === undefined || child === null || child === "" || child === false;
  element.append(...children.flat().filter((child) => !isEmpty(child)));
  return element;
}

export const byId = (id) => document.getElementById(id);

/** Sets an element's text if it has changed, so that selections are kept. */
export function setText(id, text) {
  const element = byId(id);
  if (element.textContent !== text) element.textContent = text;
}

/**
 * Replaces the children of `parent` by elements for `items`, in order. Children whose item has not changed are reused, which
 * keeps selection and scroll position. A child that is replaced stays unfolded, and keeps the focus.
 */
export function updateChildren(parent, items, create) {
  const oldByKey = new Map([...parent.children].map((child) => [child.dataset.key, child]));
  const children = items.map(({ key, ...item }) => {
    const json = JSON.stringify(item);
    const old = oldByKey.get(key);
    if (old !== undefined && old.dataset.item === json) return old;
    const child = create(item);
    child.dataset.key = key;
    child.dataset.item = json;
    if (old?.querySelector("details[open]")) child.querySelector("details")?.setAttribute("open", "");
    return child;
  });
  const unchanged = children.length === parent.children.length && children.every((child, i) => child === parent.children[i]);
  if (unchanged) return;
  const focused = [...parent.children].find((child) => child.contains(document.activeElement));
  const position = focused && focusable(focused).indexOf(document.activeElement);
  parent.replaceChildren(...children);
  const successor = focused && children.find((child) => child.dataset.key === focused.dataset.key);
  if (successor) focusable(successor)[position]?.focus({ preventScroll: true });
}

const focusable = (element) => [...element.querySelectorAll("a, button, summary, [tabindex]")];

/** Formats a time as 14:05:07, in the user's time zone. */
export const timeOfDay = (unixMs) => new Date(unixMs).toLocaleTimeString("en-GB");

/** Creates a table row. Each cell is `[column, classes, ...children]`; narrow screens show the column's name in the cell. */
export function row(...cells) {
  return el("tr", {}, cells.map(([column, classes, ...children]) => el(`td${classes}`, { "data-name": column }, ...children)));
}

/** Creates a bar that is filled to a share from 0 to 1, with the share as text. */
export function shareBar(share, label = percent(share)) {
  const filled = el("i");
  filled.style.width = `${Math.min(1, share) * 100}%`;
  return el("div.share", {}, el("div.bar", { "aria-hidden": "true" }, filled), el("b", {}, label));
}

/** Returns the parts of a text as children for an element. Words between backticks become `code` elements. */
export const withCode = (text) => text.split(/`([^`]+)`/).map((part, index) => (index % 2 === 0 ? part : el("code", {}, part)));

/** Sets an element's text like `setText`, with `code` elements for the words between backticks. */
export function setTextWithCode(id, text) {
  const items = text === "" ? [] : [{ key: "text", text }];
  updateChildren(byId(id), items, () => el("span", {}, withCode(text)));
}

/** Stands for a value that was not measured. */
export const NOT_MEASURED = "–";

/** Returns true unless the API has left the value out. */
export const isMeasured = (value) => value !== undefined && value !== null;

/** Formats a value with `format`, or returns a dash if it was not measured. */
export const measured = (value, format) => (isMeasured(value) ? format(value) : NOT_MEASURED);

export const sum = (values) => values.reduce((total, value) => total + value, 0);

/** Returns the name of a model, with its tenant unless that is the default one. */
export const modelName = ({ tenant, model }) => (tenant === "default" ? model : `${model} of tenant ${tenant}`);

/** Returns a text that differs for each tenant and model. */
export const modelKey = ({ tenant, model }) => JSON.stringify([tenant, model]);

/** Joins the first `max` names, and counts the others: "a, b and 3 more". */
export function someNames(names, max) {
  const shown = names.slice(0, max).join(", ");
  return names.length > max ? `${shown} and ${number(names.length - max)} more` : shown;
}

const integerFormat = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
const compactFormat = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 });

/** Formats 12345 as 12,345. */
export const number = (value) => integerFormat.format(value);

/** Formats 12345 as 12,345 and 1234567 as 1.23M. */
export const compact = (value) => (value < 100_000 ? integerFormat : compactFormat).format(value);

/** Formats a rate per second. */
export function rate(value) {
  if (value === undefined) return NOT_MEASURED;
  if (value >= 100) return compact(Math.round(value));
  return value >= 10 || value === 0 ? value.toFixed(0) : value.toFixed(value < 1 ? 2 : 1);
}

/** Formats 0.123 as 12 %, and 0.0123 as 1.2 %. Only 0 is 0 %. */
export function percent(share) {
  const value = share * 100;
  if (value === 0 || value >= 9.95) return `${value.toFixed(0)} %`;
  return value < 0.1 ? "<0.1 %" : `${value.toFixed(1)} %`;
}

/** Formats 1234 ms as 1.2 s. */
export function time(ms) {
  if (!isMeasured(ms)) return NOT_MEASURED;
  if (ms > 0 && ms < 0.9995) return `${integerFormat.format(ms * 1000)} µs`;
  if (ms < 9.95 && !Number.isInteger(ms)) return `${ms.toFixed(1)} ms`;
  if (ms < 999.5) return `${integerFormat.format(ms)} ms`;
  if (ms < 120_000) return `${(ms / 1000).toFixed(1)} s`;
  if (ms < 7_200_000) return `${integerFormat.format(ms / 60_000)} min`;
  return `${integerFormat.format(ms / 3_600_000)} h`;
}

/** Formats the ages at eviction of a rank's tiers, such as `4 min, host 50 min`. */
export function evictionAges(caches) {
  const known = caches.filter((cache) => isMeasured(cache.eviction_age_ms));
  const texts = known.map(({ tier, eviction_age_ms: ms }) => (tier === "device" ? time(ms) : `${tier} ${time(ms)}`));
  return texts.join(", ") || NOT_MEASURED;
}

/** Formats a number with its noun: 1 block, 2 blocks. */
export const count = (value, singular, plural = `${singular}s`) => `${number(value)} ${value === 1 ? singular : plural}`;
