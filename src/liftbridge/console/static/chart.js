// A time series chart, drawn by uPlot in the page's colours.
import { html, useEffect, useRef } from "./lib.js";
import uPlot from "./vendor/uPlot.js";
import { clock, rate } from "./format.js";
import { Card } from "./ui.js";

const HEIGHT = 160;
const LEAST_SECONDS = 60;
const STEPS = Array.from({ length: 45 }, (_, i) => [1, 2, 5][i % 3] * 10 ** Math.floor(i / 3));

function colours() {
  const style = getComputedStyle(document.documentElement);
  return (name) => style.getPropertyValue(name).trim();
}

function shownTimes({ data: [seconds] }) {
  const last = seconds.at(-1) ?? Date.now() / 1000;
  return [Math.min(seconds[0] ?? last, last - LEAST_SECONDS), last];
}

// Format the time axis labels, omitting the last one if it would be clipped.
function times(plot, seconds) {
  const room = plot.bbox.width / devicePixelRatio - 26;
  return seconds.map((each) => (plot.valToPos(each, "x") > room ? "" : clock(each * 1000)));
}

function options(series, width, format) {
  const colour = colours();
  const axis = {
    stroke: colour("--muted"),
    font: `11px ${colour("--font")}`,
    ticks: { show: false },
  };
  return {
    width,
    height: HEIGHT,
    padding: [12, 4, 0, 0],
    legend: { show: false },
    cursor: { y: false, points: { size: 7 }, drag: { x: false, y: false } },
    scales: {
      x: { range: shownTimes },
      y: { range: (_, low, high) => [0, Math.max(high * 1.1, 4)] },
    },
    axes: [
      { ...axis, grid: { show: false }, space: 90, size: 24, gap: 7, values: times },
      {
        ...axis,
        grid: { stroke: colour("--line"), width: 1 },
        space: 38,
        size: 44,
        incrs: STEPS,
        values: (_, values) => values.map((value) => (value < 10 ? value : format(value))),
      },
    ],
    series: [
      {},
      ...series.map(({ label, colour: name }) => ({
        label,
        stroke: colour(name),
        fill: `${colour(name)}1c`,
        width: 1.75,
        points: { show: ({ data: [seconds] }) => seconds.length === 1 },
        spanGaps: true,
      })),
    ],
  };
}

// `data` has a list `time` in seconds, and a list of values for each key in `series`.
export function Chart({ data, series, format, label }) {
  const place = useRef(null);
  const plot = useRef(null);
  const reading = useRef(null);
  const columns = [data.time, ...series.map(({ key }) => data[key])];
  const latest = useRef(columns);
  latest.current = columns;
  useEffect(() => {
    const box = place.current, output = reading.current; // the refs are cleared before this effect's cleanup runs
    function show({ cursor: { idx } }) {
      const seconds = latest.current[0];
      const at = idx ?? seconds.length - 1;
      const parts = series.map(({ label: name }, i) => `${name} ${format(latest.current[i + 1][at])}`);
      output.textContent = seconds.length ? `${idx == null ? "" : `${clock(seconds[at] * 1000)}  `}${parts.join("  ·  ")}` : "";
    }
    function draw() {
      plot.current?.destroy();
      const made = options(series, box.clientWidth || 300, format);
      made.hooks = { ready: [show], setCursor: [show], setData: [show] };
      plot.current = new uPlot(made, latest.current, box);
    }
    draw();
    const resized = new ResizeObserver(() =>
      plot.current.setSize({ width: box.clientWidth || 300, height: HEIGHT }),
    );
    resized.observe(box);
    const dark = matchMedia("(prefers-color-scheme: dark)");
    dark.addEventListener("change", draw);
    addEventListener("themechange", draw);
    return () => {
      resized.disconnect();
      dark.removeEventListener("change", draw);
      removeEventListener("themechange", draw);
      plot.current.destroy();
    };
  }, []);
  useEffect(() => plot.current.setData(columns), [data]);
  return html`<figure class="chart" aria-label=${label}>
    <figcaption>
      ${series.length > 1 && series.map((each) => html`<span class="key ${each.key}">${each.label}</span>`)}
      <output ref=${reading}></output>
    </figcaption>
    <div ref=${place}></div>
  </figure>`;
}

const TRAFFIC = [
  { key: "in", label: "in", colour: "--in" },
  { key: "out", label: "out", colour: "--out" },
];

export function Traffic({ data }) {
  return html`<${Card} title="Messages per second">
    <${Chart} data=${data} series=${TRAFFIC} format=${rate} label="Messages per second in and out" />
  </${Card}>`;
}
