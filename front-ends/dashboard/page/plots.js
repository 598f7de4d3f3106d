// The plots of the last hour, drawn by uPlot.

import { WAITS } from "./panels.js";
import { bytes, duration, number } from "./text.js";

const HEIGHT = 116;
// A new dashboard shows this much time, so that its first samples do not fill the whole width.
const SPAN_SECONDS_MIN = 300;
const BINARY_STEPS = Array.from({ length: 62 }, (_, power) => 2 ** power);

// The colour of a series is the style variable of its name.
const PLOTS = [
  { id: "waits-plot", names: WAITS.map(([key]) => key), format: duration, top: 0.1 },
  { id: "traffic-plot", names: ["read", "written"], format: (value) => `${bytes(value)}/s`, top: 2 ** 20, steps: BINARY_STEPS },
  { id: "load-plot", names: ["operations"], format: number, top: 10 },
  { id: "bytes-plot", names: ["bytes"], format: bytes, top: 2 ** 20, steps: BINARY_STEPS },
];

const colour = (name) => getComputedStyle(document.documentElement).getPropertyValue(`--${name}`).trim();

function create({ id, names, format, top, steps }) {
  const parent = document.getElementById(id);
  const axis = { stroke: () => colour("faint"), font: "11px system-ui, sans-serif", ticks: { show: false } };
  const minute = (time) => new Date(time * 1000).toLocaleTimeString([], { hour: "2-digit", minute: "2-digit", hourCycle: "h23" });
  const series = (name) => ({
    label: name,
    stroke: () => colour(name),
    fill: () => `${colour(name)}22`,
    width: 1.6,
    points: { show: false },
    value: (plot, value, index, at) => {
      const shown = at === null ? plot.data[index]?.at(-1) : value;
      return typeof shown === "number" ? format(shown) : "";
    },
  });
  const options = {
    width: parent.clientWidth,
    height: HEIGHT,
    padding: [8, 16, 0, 0],
    cursor: { y: false, drag: { x: false } },
    scales: {
      x: { range: (_, first, last) => (last === null ? [null, null] : [Math.min(first, last - SPAN_SECONDS_MIN), last]) },
      y: { range: (_, least, most) => [0, Math.max(top, (most ?? 0) * 1.1)] },
    },
    axes: [
      { ...axis, size: 22, space: 70, grid: { show: false }, incrs: [60, 120, 300, 600, 900, 1800], values: (_, times) => times.map(minute) },
      { ...axis, size: 68, space: 26, grid: { stroke: () => colour("line"), width: 1 }, incrs: steps, values: (_, values) => values.map(format) },
    ],
    series: [{}, ...names.map(series)],
  };
  const plot = new uPlot(options, [[], ...names.map(() => [])], parent);
  new ResizeObserver(() => plot.setSize({ width: parent.clientWidth, height: HEIGHT })).observe(parent);
  matchMedia("(prefers-color-scheme: dark)").addEventListener("change", () => plot.redraw(false, true));
  return (history) => {
    plot.setData([history.time, ...names.map((name) => history[name])]);
    plot.setLegend({ idx: null });
  };
}

/** Returns the function that shows a history. */
export function createPlots() {
  const plots = PLOTS.map(create);
  return (history) => plots.forEach((show) => show(history));
}
