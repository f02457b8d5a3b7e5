// The stream page, with tabs for its messages, partitions, readers and settings, and its actions.
import { path, useData } from "./api.js";
import { Traffic } from "./chart.js";
import { Ask, DeleteStream, EditStream, EraseKey, Publish, PurgeStream, SetNumber } from "./forms.js";
import { ago, bytes, messageCount, plural, rate, sentence, short, whole } from "./format.js";
import { html, useState } from "./lib.js";
import { Messages } from "./messages.js";
import { Readers } from "./readers.js";
import { go, link } from "./route.js";
import { StreamMarks } from "./streams.js";
import { Ago, Badge, Card, Icon, Loaded, Outdated, Pager, Tabs, Time } from "./ui.js";

const ROWS = 50;
const TABS = [["messages", "Messages"], ["partitions", "Partitions"], ["readers", "Clients"], ["settings", "Settings"]];

function Fact({ name, children }) {
  return html`<div><dt>${name}</dt><dd>${children}</dd></div>`;
}

function Facts({ row }) {
  return html`<dl class="facts">
    <${Fact} name="Messages">${messageCount(row)}</${Fact}>
    <${Fact} name="Size (one replica)">${bytes(row.size)}</${Fact}>
    <${Fact} name="In / s">${rate(row.in)}</${Fact}>
    <${Fact} name="Out / s">${rate(row.out)}</${Fact}>
    <${Fact} name="Oldest"><${Ago} at=${row.oldest} /></${Fact}>
    <${Fact} name="Newest"><${Ago} at=${row.newest} /></${Fact}>
    <${Fact} name="Keeps">${row.retention || "–"}</${Fact}>
    <${Fact} name="In sync">${row.in_sync} of ${row.replicas}</${Fact}>
  </dl>`;
}

// The formatter for each kind of column.
const CELLS = {
  number: short,
  offset: whole,
  size: bytes,
  text: (text) => text || "–",
  time: (nanoseconds) => html`<${Ago} at=${nanoseconds / 1e6} />`,
};

function Partition({ row, name, columns }) {
  const sync = row.replicas.map((server) => html`<span key=${server} class=${row.in_sync.includes(server) ? "" : "lost"}
    title=${row.in_sync.includes(server) ? "in sync" : "not in sync"}>${server}</span>`);
  return html`<tr>
    <td><a href=${link("stream", { name, partition: row.id })}>${row.id}</a>
      ${row.paused && html` <${Badge} level="note">paused</${Badge}>`}
      ${row.readonly && html` <${Badge} level="note">read-only</${Badge}>`}
      ${row.problem && html`<small class="under wrong">${row.problem.reason}${row.problem.advice && `. ${row.problem.advice}`}
        ${row.problem.since ? ` (since ${ago(row.problem.since / 1e6)})` : ""}</small>`}</td>
    <td class="name">${row.leader || (row.paused ? "–" : html`<span class="wrong">nobody</span>`)}</td>
    <td class="name replicas wide">${sync}</td>
    <td class="number medium">${row.messages ? `${whole(row.first)} – ${whole(row.next - 1)}` : "–"}</td>
    <td class="number">${messageCount(row)}</td>
    ${columns.map(({ title, kind }, i) => html`<td key=${title} class="number wide">${CELLS[kind](row.cells[i])}</td>`)}
    <td class="number">${rate(row.in)}</td>
    <td class="number medium"><${Ago} at=${row.newest} /></td>
  </tr>`;
}

function Partitions({ data, at, name, actions }) {
  const { found, rows, first, columns } = data.partitions;
  const change = (changes) => go("stream", { ...at, ...changes }, { replace: true });
  return html`
    <div class="tools">
      <label class="check"><input type="checkbox" checked=${at.troubled === "1"}
        onChange=${(event) => change({ troubled: event.target.checked, first: "" })} />Only with a problem, paused or read-only</label>
      <span class="gap"></span>${actions}
    </div>
    <section class="card flush"><table>
      <thead><tr><th>Partition</th><th>Leader</th><th class="wide">Replicas</th><th class="number medium">Offsets</th>
        <th class="number">Messages</th>
        ${columns.map(({ title }) => html`<th key=${title} class="number wide">${title}</th>`)}
        <th class="number">In / s</th>
        <th class="number medium">Newest</th></tr></thead>
      <tbody>${rows.map((row) => html`<${Partition} key=${row.id} row=${row} name=${name} columns=${columns} />`)}</tbody>
    </table>${found === 0 && html`<p class="empty">No partition has a problem, is paused or read-only.</p>`}</section>
    <${Pager} first=${first} count=${ROWS} found=${found} onPage=${(start) => change({ first: start })} />
  `;
}

function Settings({ data, actions }) {
  return html`
    <div class="tools"><span class="gap"></span>${actions}</div>
    <${Card} flush>
      <table>
        <thead><tr><th>Setting</th><th>Value</th><th class="wide">Set by</th><th class="medium">On the command line</th></tr></thead>
        <tbody>
          <tr><td>Created</td><td><${Time} at=${data.stream.created} /></td><td class="wide"></td><td class="medium"></td></tr>
          ${data.settings.map(({ name, label, text, own, flag }) => html`<tr key=${name}><td>${label}</td>
            <td class="name">${text}</td><td class="wide">${own ? "this stream" : html`<span class="muted">the server</span>`}</td>
            <td class="medium muted"><code>${flag}</code></td></tr>`)}
        </tbody>
      </table>
    </${Card}>`;
}

function Menu({ row, onChoose }) {
  const [open, setOpen] = useState(false);
  const entries = [
    ["edit", "Edit settings"],
    row.paused ? ["resume", "Resume"] : ["pause", "Pause"],
    row.readonly ? ["writable", "Make writable"] : ["readonly", "Make read-only"],
    !row.keyed && ["partitions", "Add partitions"],
    ["replicas", "Change replicas"],
    ["purge", "Purge messages"],
    ["erase", "Erase a key"],
    ["delete", "Delete"],
  ].filter(Boolean);
  return html`<div class="menu" onFocusOut=${(event) => event.currentTarget.contains(event.relatedTarget) || setOpen(false)}
    onKeyDown=${(event) => event.key === "Escape" && setOpen(false)}>
    <button type="button" aria-expanded=${open} onClick=${() => setOpen(!open)}>Change</button>
    ${open && html`<div>${entries.map(([key, text]) => html`<button key=${key} type="button" class=${["purge", "erase", "delete"].includes(key) ? "danger" : ""}
      onClick=${() => {
        setOpen(false);
        onChoose(key);
      }}>${text}</button>`)}</div>`}
  </div>`;
}

function Asked({ what, row, settings, session, onClose, onDone }) {
  const name = row.name;
  const common = { session, onClose, onDone, given: { name } };
  const readonly = what === "readonly";
  switch (what) {
    case "publish":
      return html`<${Publish} stream=${name} partitions=${row.partitions} keyed=${row.keyed} ...${common} />`;
    case "edit":
      return html`<${EditStream} name=${name} settings=${settings} ...${common} />`;
    case "purge":
      return html`<${PurgeStream} row=${row} ...${common} />`;
    case "erase":
      return html`<${EraseKey} row=${row} ...${common} />`;
    case "delete":
      return html`<${DeleteStream} row=${row} ...${common} onDone=${() => go("streams")} />`;
    case "pause":
      return html`<${Ask} title=${`Pause ${name}?`} action="pause-stream" button="Pause" ...${common}
        text="It records nothing until somebody publishes to it through the API, or subscribes and resumes it. Its messages stay." />`;
    case "resume":
      return html`<${Ask} title=${`Resume ${name}?`} action="resume-stream" button="Resume" ...${common}
        text="It records its subjects again." />`;
    case "readonly":
    case "writable":
      return html`<${Ask} title=${readonly ? `Make ${name} read-only?` : `Make ${name} writable?`} action="readonly-stream"
        button=${readonly ? "Make read-only" : "Make writable"} ...${common} given=${{ name, off: !readonly }}
        text=${readonly ? "New messages are refused. Subscriptions end when they have read everything." : "It accepts messages again."} />`;
    case "partitions":
      return html`<${SetNumber} title=${`Partitions of ${name}`} action="add-partitions" name="partitions" label="Total partitions"
        value=${row.partitions + 1} least=${row.partitions + 1} button="Add" ...${common}
        text="Partitions can only be added. Keys are then spread over all partitions, so new messages of a key may go to another partition." />`;
    case "replicas":
      return html`<${SetNumber} title=${`Replicas of ${name}`} action="set-replicas" name="replicas" label="Replicas of each partition"
        value=${row.replicas} least=${1} button="Change" ...${common}
        text="The cluster chooses the servers and copies the messages." />`;
    default:
      return null;
  }
}

export function Stream({ at, session }) {
  const [asked, setAsked] = useState("");
  const [changes, setChanges] = useState(0);
  const tab = at.tab || "messages";
  const onPartitions = tab === "partitions";
  const state = useData(
    path("stream", { name: at.name, first: onPartitions && at.first, troubled: onPartitions && at.troubled === "1", count: ROWS }),
    { every: 3000 },
  );
  return html`<${Loaded} state=${state}>${(data) => {
    const row = data.stream;
    const menu = html`<${Menu} row=${row} onChoose=${setAsked} />`;
    return html`
      <p class="crumbs"><a href=${link("streams")}>Streams</a></p>
      <header class="page"><div><h1>${row.name} <${StreamMarks} row=${row} /></h1>
        <p>${row.mirror ? html`Copies <code>${row.mirror.stream}</code> of ${row.mirror.source}` : html`Records <code>${row.subject}</code>`}
          ${" "}in ${plural(row.partitions, "partition")}</p></div>
        ${!row.internal && html`${menu}<button type="button" class="main" data-new onClick=${() => setAsked("publish")}>
          <${Icon} name="plus" />Publish</button>`}
      </header>
      ${row.problem && html`<p class="finding bad one"><${Icon} name="alert" />${sentence(row.problem)}</p>`}
      <${Facts} row=${row} />
      <${Outdated} partitions=${row.outdated} />
      <${Tabs} tabs=${TABS} chosen=${tab} href=${(key) => link("stream", { name: row.name, tab: key === "messages" ? "" : key })} />
      ${tab === "messages" && html`<${Messages} key=${`${row.name}/${row.created}/${changes}`} at=${at} stream=${row} session=${session} />`}
      ${tab === "readers" && html`<${Readers} key=${row.name} at=${at} />`}
      ${onPartitions && html`<${Traffic} data=${data.traffic} />
        <${Partitions} data=${data} at=${at} name=${row.name} />`}
      ${tab === "settings" && html`<${Settings} data=${data} actions=${!row.internal && html`<button type="button" onClick=${() => setAsked("edit")}>Edit settings</button>`} />`}
      ${asked && html`<${Asked} what=${asked} row=${row} settings=${data.settings} session=${session} onClose=${() => setAsked("")}
        onDone=${() => {
          setChanges(changes + 1);
          state.reload();
        }} />`}
    `;
  }}</${Loaded}>`;
}
