// The readers of a stream: groups, work queues, cursors and open subscriptions, with their lag.
import { path, useData } from "./api.js";
import { sentence } from "./change.js";
import { whole } from "./format.js";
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

export function Readers({ at }) {
  const first = Number(at.first) || 0;
  const state = useData(path("readers", { name: at.name, first, count: ROWS }), { every: 3000 });
  return html`<${Loaded} state=${state}>${({ rows, found, incomplete }) => html`
    ${state.error && html`<p class="missing">This list may be out of date. ${sentence(state.error.message)}</p>`}
    ${incomplete.map((text) => html`<p class="missing" key=${text}>${sentence(text)}</p>`)}
    <section class="card flush">${found === 0
      ? html`<${Empty} title=${incomplete.length ? "No readers are known" : "Nobody reads this stream"}>
          Consumer groups, work queues, cursors and open subscriptions appear here.</${Empty}>`
      : html`<table>
          <thead><tr><th>Reader</th><th class="number medium">Partitions</th><th class="number">Lag</th></tr></thead>
          <tbody>${rows.map((row, i) => html`<${Reader} key=${i} row=${row} />`)}</tbody></table>`}</section>
    <${Pager} first=${first} count=${ROWS} found=${found} onPage=${(start) => go("stream", { ...at, first: start }, { replace: true })} />
  `}</${Loaded}>`;
}
