// The events page, for streams, groups, servers and leaders.
import { get, path, useData } from "./api.js";
import { clock, day, sentence } from "./format.js";
import { html, useState } from "./lib.js";
import { go, link } from "./route.js";
import { Empty, Loaded, Search, notify } from "./ui.js";

const KINDS = [["", "Everything"], ["streams", "Streams"], ["groups", "Groups"], ["servers", "Servers"]];

function Event({ event }) {
  const target = event.stream && event.kind !== "delete-stream" ? link("stream", { name: event.stream })
    : event.group ? link("group", { id: event.group })
    : event.server ? link("cluster") : null;
  return html`<li class=${event.level}><time datetime=${new Date(event.time).toISOString()}>${clock(event.time)}</time>
    <i></i><span>${target ? html`<a href=${target}>${event.text}</a>` : event.text}</span></li>`;
}

export function Events({ at }) {
  const criteria = { kind: at.kind, search: at.search, count: 50 };
  const state = useData(path("events", criteria), { every: 4000 });
  const [older, setOlder] = useState({ key: "", events: [], before: null });
  const key = JSON.stringify(criteria);
  const change = (changes) => go("events", { ...at, ...changes }, { replace: true });
  async function more(before) {
    const found = await get(path("events", { ...criteria, before }));
    setOlder((old) => ({ key, events: [...(old.key === key ? old.events : []), ...found.events], before: found.before }));
  }
  return html`
    <header class="page"><h1>Events</h1></header>
    <div class="tools">
      <div class="choices" role="group" aria-label="Kind">${KINDS.map(([kind, text]) => html`<button key=${kind} type="button"
        aria-pressed=${(at.kind || "") === kind} onClick=${() => change({ kind })}>${text}</button>`)}</div>
      <${Search} value=${at.search} label="Search events" placeholder="Search events" onSearch=${(search) => change({ search })} />
    </div>
    <${Loaded} state=${state}>${(data) => {
      const grown = older.key === key;
      const seen = new Set(data.events.map((event) => event.offset));
      const events = [...data.events, ...(grown ? older.events.filter((event) => !seen.has(event.offset)) : [])];
      const days = Map.groupBy ? Map.groupBy(events, (event) => day(event.time)) : grouped(events);
      const before = grown ? older.before : data.before;
      return html`
        ${data.missing && html`<p class="missing">${data.missing}</p>`}
        ${events.length === 0 && html`<section class="card"><${Empty} title="No events">Changes of streams, members that join or leave${" "}
          a group, and server failures appear here.</${Empty}></section>`}
        ${[...days].map(([name, list]) => html`<section key=${name} class="card flush"><header><h2>${name === day(Date.now()) ? "Today" : name}</h2></header>
          <ol class="events">${list.map((event) => html`<${Event} key=${`${event.time}${event.text}`} event=${event} />`)}</ol></section>`)}
        ${before != null && html`<div class="more"><button type="button" onClick=${() => more(before).catch((error) => notify(sentence(error.message), "warn"))}>Older events</button></div>`}
      `;
    }}</${Loaded}>
    <p class="hint">Server failures and leader changes are listed only for the time since this console started.</p>`;
}

function grouped(events) {
  const days = new Map();
  for (const event of events) {
    const name = day(event.time);
    days.set(name, [...(days.get(name) || []), event]);
  }
  return days;
}
