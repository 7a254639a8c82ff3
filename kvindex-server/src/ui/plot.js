// Draws the last minutes of one figure as a small plot. A step without a measurement is a gap, never a 0.

import { el, isMeasured, svg } from "./draw.js";

// The height of the drawing in its own units. Each step is one unit wide, and the style sheet stretches both.
const HEIGHT = 100;

// The step that the user has chosen in each plot, counted from its end. It outlasts the plot, which each poll replaces.
const chosenSteps = new Map();

/**
 * Creates a plot with its axes. A pointer, a touch or the arrow keys choose a step, whose value then replaces the scale.
 *
 * `values` has one entry for each step, oldest first. `top` is the value at the upper edge, `format` turns a value into text, and
 * `label` describes the plot for screen readers. `end` names the time of the last step.
 */
export function plot({ name, values, top, format, label, stepMs, end }) {
  const runs = runsOf(values, top);
  const cursor = svg("rect.step", { y: 0, width: 1, height: HEIGHT });
  const drawing = svg(
    "svg",
    { viewBox: `0 0 ${values.length} ${HEIGHT}`, preserveAspectRatio: "none", role: "img", "aria-label": label, tabindex: 0 },
    svg("path.area", { d: runs.map(areaPath).join("") }),
    svg("path.line", { d: runs.map(linePath).join("") }),
    cursor,
  );
  const scale = el("span.scale", {});
  const choose = (stepsBack) => {
    const isChosen = stepsBack !== undefined;
    const back = Math.max(0, Math.min(values.length - 1, stepsBack ?? 0));
    chosenSteps.set(name, isChosen ? back : undefined);
    const value = values.at(-1 - back);
    const stepText = `${ageText(back * stepMs, end)}: ${isMeasured(value) ? format(value) : "not measured"}`;
    const topText = values.some(isMeasured) ? format(top) : "";
    scale.textContent = isChosen ? stepText : topText;
    cursor.setAttribute("x", values.length - 1 - back);
    cursor.classList.toggle("chosen", isChosen);
  };
  const point = ({ clientX }) => {
    const { right, width } = drawing.getBoundingClientRect();
    choose(Math.floor(((right - clientX) / width) * values.length));
  };
  drawing.addEventListener("pointerdown", point);
  drawing.addEventListener("pointermove", point);
  drawing.addEventListener("pointerleave", ({ pointerType }) => pointerType === "touch" || choose(undefined));
  drawing.addEventListener("focus", () => choose(chosenSteps.get(name) ?? 0));
  // The focus also leaves when a poll replaces the plot.
  drawing.addEventListener("blur", () => setTimeout(() => drawing.isConnected && choose(undefined)));
  drawing.addEventListener("keydown", (event) => {
    const move = { ArrowLeft: 1, ArrowRight: -1 }[event.key];
    if (move === undefined) return;
    event.preventDefault();
    choose((chosenSteps.get(name) ?? 0) + move);
  });
  choose(chosenSteps.get(name));
  const times = [ageText(values.length * stepMs, end), end].map((text) => el("span", {}, text));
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

/** Formats 90,000 ms as "1 min 30 s ago". */
function ageText(ms, end) {
  if (ms === 0) return end;
  const minutes = Math.floor(ms / 60_000);
  const seconds = Math.round((ms % 60_000) / 1000);
  const parts = [minutes > 0 && `${minutes} min`, seconds > 0 && `${seconds} s`];
  return `${parts.filter(Boolean).join(" ")} ${end === "now" ? "ago" : "earlier"}`;
}
