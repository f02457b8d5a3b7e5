// The readers of a stream: groups, work queues, cursors and open subscriptions, with their lag.
// Its publishers follow, with their rates.
import { path, useData } from "./api.js";
import { bytes, rate, sentence, whole } from "./format.js";
import { html } from "./lib.js";
import { go, link } from "./route.js";
import { Badge, Empty, Loaded, Pager } from "./ui.js";

const ROWS = 50;

function Reader({ row }) {
  return html`<tr>
    <td class="name">${row.kind === "group" ? html`<a class="title" href=${link("group", { id: row.name })}>${row.name}</a>` : row.name}
      ${" "}<${Badge}>${row.kind}</${Badge}>${row.details && html`<small class="under">${row.details}</small>`}</td>
    <td class="number medium">${whole(row.partitions)}</td>
    <td class="number">${whole(row.lag)}</td>
  </tr>`;
}

function Publishers({ rows, found, sources, incomplete }) {
  return html`
    ${incomplete.map((text) => html`<p class="missing" key=${text}>${sentence(text)}</p>`)}
    ${rows.length > 0 && html`<section class="card flush"><table>
      <thead><tr><th>Publisher</th><th class="number">Messages / s</th><th class="number medium">Bytes / s</th></tr></thead>
      <tbody>${rows.map((row, i) => html`<tr key=${i}>
        <td class="name">${row.name}<small class="under">${row.details}</small></td>
        <td class="number">${rate(row.in)}</td>
        <td class="number medium">${bytes(row.bytes_in)}</td>
      </tr>`)}</tbody></table></section>`}
    ${found > rows.length && html`<p class="hint">These are the fastest of ${whole(found)} publishers.</p>`}
    ${sources && html`<p class="hint">${sources}</p>`}`;
}

export function Readers({ at }) {
  const first = Number(at.first) || 0;
  const state = useData(path("readers", { name: at.name, first, count: ROWS }), { every: 3000 });
  return html`<${Loaded} state=${state}>${({ rows, found, incomplete, publishers }) => html`
    ${incomplete.map((text) => html`<p class="missing" key=${text}>${sentence(text)}</p>`)}
    <section class="card flush">${found === 0
      ? html`<${Empty} title=${incomplete.length ? "No readers are known" : "Nobody reads this stream"}>
          Consumer groups, work queues, cursors and open subscriptions appear here.</${Empty}>`
      : html`<table>
          <thead><tr><th>Reader</th><th class="number medium">Partitions</th><th class="number">Lag</th></tr></thead>
          <tbody>${rows.map((row, i) => html`<${Reader} key=${i} row=${row} />`)}</tbody></table>`}</section>
    <${Pager} first=${first} count=${ROWS} found=${found} onPage=${(start) => go("stream", { ...at, first: start }, { replace: true })} />
    <${Publishers} ...${publishers} />
  `}</${Loaded}>`;
}
