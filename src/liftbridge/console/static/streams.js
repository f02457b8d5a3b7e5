// The stream list. The server does the searching, sorting and pagination.
import { path, useData } from "./api.js";
import { CreateStream } from "./forms.js";
import { bytes, messageCount, plural, rate, short, whole } from "./format.js";
import { html, useState } from "./lib.js";
import { go, link } from "./route.js";
import { Ago, Badge, Empty, Icon, Loaded, Outdated, Pager, Search, Sort } from "./ui.js";

const ROWS = 50;

export function StreamMarks({ row }) {
  const part = (count) => (count === row.partitions ? "" : "partly ");
  return html`
    ${row.offline > 0 && html`<${Badge} level="bad">${part(row.offline)}unavailable</${Badge}> `}
    ${row.lagging > 0 && !row.offline && html`<${Badge} level="warn">${part(row.lagging)}out of sync</${Badge}> `}
    ${row.paused > 0 && html`<${Badge} level="note">${part(row.paused)}paused</${Badge}> `}
    ${row.mirror && html`<${Badge} level=${row.mirror.lag === null ? "warn" : "note"}>mirror, lag ${row.mirror.lag === null ? "unknown" : short(row.mirror.lag)}</${Badge}> `}
    ${row.readonly > 0 && !row.mirror && html`<${Badge} level="note">${part(row.readonly)}read-only</${Badge}> `}
    ${row.keyed && html`<${Badge}>keyed</${Badge}> `}
    ${row.internal && html`<${Badge}>internal</${Badge}>`}
  `;
}

function Row({ row }) {
  return html`<tr>
    <td><a class="title" href=${link("stream", { name: row.name })}>${row.name}</a> <${StreamMarks} row=${row} />
      <small class="under">${row.subject === row.name ? plural(row.partitions, "partition") : row.subject}</small></td>
    <td class="number wide">${whole(row.partitions)}</td>
    <td class="number">${rate(row.in)}</td>
    <td class="number medium">${rate(row.out)}</td>
    <td class="number wide">${messageCount(row)}</td>
    <td class="number">${bytes(row.size)}</td>
    <td class="number medium"><${Ago} at=${row.oldest} /></td>
    <td class="number wide"><${Ago} at=${row.newest} /></td>
    <td class="large">${row.retention || "–"}</td>
    <td class="number medium">${row.in_sync} / ${row.replicas}</td>
  </tr>`;
}

export function Streams({ at, session }) {
  const [creating, setCreating] = useState(false);
  const first = Number(at.first) || 0;
  const order = at.order || "name";
  const down = at.down === "1";
  const url = path("streams", { search: at.search, order, down, internal: at.internal === "1", troubled: at.troubled === "1", first, count: ROWS });
  const state = useData(url, { every: 3000 });
  const change = (changes) => go("streams", { ...at, first: "", ...changes }, { replace: true });
  const sort = { order, down, onSort: (name, falling) => change({ order: name, down: falling }) };
  return html`
    <header class="page"><h1>Streams</h1>
      <button type="button" class="main" data-new onClick=${() => setCreating(true)}><${Icon} name="plus" />New stream</button>
    </header>
    <div class="tools">
      <${Search} value=${at.search} label="Search streams" placeholder="Search names and subjects"
        onSearch=${(search) => change({ search })} />
      <label class="check"><input type="checkbox" checked=${at.internal === "1"}
        onChange=${(event) => change({ internal: event.target.checked })} />Internal streams</label>
      <label class="check"><input type="checkbox" checked=${at.troubled === "1"}
        onChange=${(event) => change({ troubled: event.target.checked })} />Only with a problem</label>
    </div>
    <${Loaded} state=${state}>${(data) => html`
      <${Outdated} partitions=${data.rows.reduce((sum, row) => sum + row.outdated, 0)} />
      <section class="card flush">
        ${data.found === 0
          ? html`<${Empty} title=${data.all ? "No stream matches the search" : "No streams yet"}>
              ${data.all ? `There are ${data.all}.` : "A stream records what is published on a NATS subject."}</${Empty}>`
          : html`<table class="streams">
              <thead><tr>
                <${Sort} name="name" ...${sort}>Stream</${Sort}>
                <${Sort} name="partitions" class="number wide" ...${sort}>Partitions</${Sort}>
                <${Sort} name="in" class="number" ...${sort}>In / s</${Sort}>
                <${Sort} name="out" class="number medium" ...${sort}>Out / s</${Sort}>
                <${Sort} name="messages" class="number wide" ...${sort}>Messages</${Sort}>
                <${Sort} name="size" class="number" title="Size of one replica" ...${sort}>Size</${Sort}>
                <th class="number medium">Oldest</th>
                <${Sort} name="newest" class="number wide" ...${sort}>Newest</${Sort}>
                <th class="large">Keeps</th>
                <th class="number medium" title="In-sync replicas of the worst partition">In sync</th>
              </tr></thead>
              <tbody>${data.rows.map((row) => html`<${Row} key=${row.name} row=${row} />`)}</tbody>
            </table>`}
      </section>
      <${Pager} first=${first} count=${ROWS} found=${data.found} onPage=${(start) => change({ first: start })} />
    `}</${Loaded}>
    ${creating && html`<${CreateStream} session=${session} onClose=${() => setCreating(false)}
      onDone=${({ name }) => go("stream", { name })} />`}
  `;
}
