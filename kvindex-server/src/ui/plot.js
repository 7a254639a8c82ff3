// Draws the last minutes of one figure as a small plot. A step without a measurement is a gap, never a 0.

import { el, isMeasured, svg } from "./draw.js";

// The height of the drawing in its own units. Each step is one unit wide, and the style sheet stretches both.
const HEIGHT = 100;

/**
 * Creates a plot with its axes.
 *
 * `values` has one entry for each step, oldest first. `top` is the value at the upper edge, `format` turns a value into text, and
 * `label` describes the plot for screen readers.
 */
export function plot({ values, top, format, label, stepMs }) {
  const hasValues = values.some(isMeasured);
  const runs = runsOf(values, top);
  const drawing = svg(
    "svg",
    { viewBox: `0 0 ${values.length} ${HEIGHT}`, preserveAspectRatio: "none", role: "img", "aria-label": label },
    svg("path.area", { d: runs.map(areaPath).join("") }),
    svg("path.line", { d: runs.map(linePath).join("") }),
    values.map((value, step) => stepTarget(step, `${ageText((values.length - 1 - step) * stepMs)}: ${isMeasured(value) ? format(value) : "not measured"}`)),
  );
  const scale = el("span.scale", { "aria-hidden": "true" }, hasValues ? format(top) : "");
  const times = [ageText(values.length * stepMs), "now"].map((text) => el("span", {}, text));
  return el("figure.plot", {}, scale, drawing, el("figcaption", { "aria-hidden": "true" }, times));
}

/** Splits the values into runs of neighbouring points. */
function runsOf(values, top) {
  const runs = [];
  for (const [step, value] of values.entries()) {
    if (!isMeasured(value)) continue;
    if (!isMeasured(values[step - 1])) runs.push([]);
    runs.at(-1).push({ x: step + 0.5, y: Math.round(HEIGHT * (1 - value / top)) });
  }
  // A run covers its first and last step entirely, so that a single point is visible too.
  return runs.map((points) => [{ ...points[0], x: points[0].x - 0.5 }, ...points, { ...points.at(-1), x: points.at(-1).x + 0.5 }]);
}

const linePath = (points) => `M${points.map(({ x, y }) => `${x} ${y}`).join("L")}`;

const areaPath = (points) => `${linePath(points)}V${HEIGHT}H${points[0].x}Z`;

/** Creates the invisible column that shows a step's value under the pointer. */
const stepTarget = (step, text) => svg("rect.step", { x: step, y: 0, width: 1, height: HEIGHT }, svg("title", {}, text));

/** Formats 90,000 ms as "1 min 30 s ago". */
function ageText(ms) {
  if (ms === 0) return "now";
  const minutes = Math.floor(ms / 60_000);
  const seconds = Math.round((ms % 60_000) / 1000);
  const parts = [minutes > 0 && `${minutes} min`, seconds > 0 && `${seconds} s`];
  return `${parts.filter(Boolean).join(" ")} ago`;
}
