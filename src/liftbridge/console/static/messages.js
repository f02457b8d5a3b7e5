// The messages of a stream: from any place, in both directions, filtered, or live.
import { get, path } from "./api.js";
import { Export } from "./export.js";
import { plural, whole } from "./format.js";
import { html, useEffect, useRef, useState } from "./lib.js";
import { go, link } from "./route.js";
import { Details, Short } from "./message.js";
import { Empty, Loading, Problem, Search, Time } from "./ui.js";

const COUNT = 50;
const MOST_LIVE = 500; // messages that stay on a live page
const LIVE_PAUSE = 400; // milliseconds between two questions for new ones
const FAULT_PAUSE = 3000;
const CHOICES = 1000; // partitions in a list
const FILTERS = ["text", "key", "subject", "header"];

const idOf = (message) => `${message.partition}/${message.offset}`;

function usePages(wanted) {
  const [state, setState] = useState({ rows: [], page: null, error: null, busy: true });
  const control = useRef(null);
  async function load(behind) {
    control.current?.abort();
    const own = (control.current = new AbortController());
    setState((old) => ({ ...old, busy: true, error: null }));
    try {
      const page = await get(path("messages", { ...wanted, behind, count: COUNT }), own.signal);
      setState((old) => ({
        rows: behind ? [...old.rows, ...page.messages] : page.messages,
        scanned: (behind ? old.scanned : 0) + page.scanned,
        page,
        error: null,
        busy: false,
      }));
    } catch (error) {
      if (!own.signal.aborted) setState((old) => ({ ...old, rows: behind ? old.rows : [], error, busy: false }));
    }
  }
  const key = JSON.stringify(wanted);
  useEffect(() => {
    load();
    return () => control.current.abort();
  }, [key]);
  return { ...state, more: () => load(state.page.behind), again: () => load() };
}

// New messages on top of those that are there; `live` says whether any are asked for. The console keeps them between
// two questions. It has forgotten the view after a restart, or when the computer has slept: then `again` reads anew.
function useTail(wanted, live, again) {
  const [state, setState] = useState({ rows: [], leftOut: 0, error: null });
  const key = JSON.stringify(wanted);
  useEffect(() => {
    setState({ rows: [], leftOut: 0, error: null });
    if (!live) return undefined;
    const control = new AbortController();
    let view = crypto.getRandomValues(new Uint32Array(2)).join("-");
    let known = false;
    let timer = 0;
    async function ask() {
      let wait = LIVE_PAUSE;
      try {
        take(await get(path("news", { ...wanted, view }), control.signal));
      } catch (error) {
        if (control.signal.aborted) return;
        setState((old) => ({ ...old, error }));
        wait = FAULT_PAUSE;
      }
      timer = setTimeout(ask, wait);
    }
    function take({ begun, messages, left_out: leftOut, problems }) {
      if (begun && known) again();
      known = true;
      if (problems.length) view = `${view}.`; // what has ended does not go on by itself
      setState((old) => ({
        rows: [...messages.reverse(), ...(begun ? [] : old.rows)].slice(0, MOST_LIVE),
        leftOut: (begun ? 0 : old.leftOut) + leftOut,
        error: problems.length ? new Error(problems[0].text) : null,
      }));
    }
    ask();
    return () => {
      control.abort();
      clearTimeout(timer);
    };
  }, [key, live]);
  return state;
}

function Row({ message, stream, session, several, open: shown, onOpen }) {
  const [full, setFull] = useState(null);
  useEffect(() => {
    if (!shown || full) return;
    const { partition, offset } = message;
    // The console answers with the next message if this one is gone.
    const take = (found) => setFull(found.offset === offset ? found : { error: new Error("This message is gone.") });
    get(path("message", { stream, partition, offset })).then(take, (error) => setFull({ error }));
  }, [shown]);
  const where = several ? `${message.partition} / ${whole(message.offset)}` : whole(message.offset);
  return html`<li class=${shown ? "open" : ""}>
    <button type="button" class="line" aria-expanded=${shown} onClick=${onOpen}>
      <span class="when"><${Time} at=${message.time} fraction /></span>
      <span class="where">${where}</span>
      <span class="what">${message.key && html`<b><${Short} value=${message.key} /></b> `}<${Short} value=${message.value} />
        ${message.value.size === 0 && html`<i class="muted">empty</i>`}</span>
      ${message.headers.length > 0 && html`<span class="muted heads">${plural(message.headers.length, "header")}</span>`}
    </button>
    ${shown && html`<div class="inside">
      <p class="crumbs"><a href=${link("message", { stream, partition: message.partition, offset: message.offset })}>
        Link to this message</a></p>
      ${full?.error && html`<${Problem} error=${full.error} />`}
      ${full && !full.error && html`<${Details} message=${full} stream=${stream} session=${session} />`}
    </div>`}
  </li>`;
}

function Place({ at, change, single }) {
  const start = at.start || "";
  const kind = start === "" ? "latest" : start === "earliest" ? "earliest" : /^\d+$/.test(start) ? "offset" : "time";
  const [chosen, setChosen] = useState(kind);
  const [typed, setTyped] = useState(kind === "offset" || kind === "time" ? start : "");
  function choose(event) {
    const next = event.target.value;
    setChosen(next);
    setTyped("");
    if (next === "latest") change({ start: "", live: "" });
    if (next === "earliest") change({ start: "earliest", live: "" });
  }
  function submit(event) {
    event.preventDefault();
    if (!typed) return;
    change({ start: chosen === "time" && !/ago$/.test(typed) ? new Date(typed).toISOString() : typed, live: "" });
  }
  return html`<form class="place" onSubmit=${submit}>
    <select value=${chosen} onChange=${choose} aria-label="Where to begin">
      <option value="latest">Newest first</option>
      <option value="earliest">Oldest first</option>
      ${single && html`<option value="offset">From an offset</option>`}
      <option value="time">From a time</option>
    </select>
    ${chosen === "offset" && html`<input inputmode="numeric" pattern="\\d+" required value=${typed} aria-label="Offset" placeholder="Offset"
      onInput=${(event) => setTyped(event.target.value)} />`}
    ${chosen === "time" && html`<input type="datetime-local" step="1" required aria-label="Time"
      value=${typed && !/ago$/.test(typed) ? local(typed) : ""} onInput=${(event) => setTyped(event.target.value)} />`}
    ${(chosen === "offset" || chosen === "time") && html`<button>Go</button>`}
  </form>`;
}

// A time as an input of the kind datetime-local has it.
function local(text) {
  const time = new Date(text);
  if (Number.isNaN(time.getTime())) return "";
  return new Date(time.getTime() - time.getTimezoneOffset() * 60000).toISOString().slice(0, 19);
}

export function Messages({ at, stream, session }) {
  const [exporting, setExporting] = useState(false);
  const [opened, setOpened] = useState("");
  const [more, setMore] = useState(FILTERS.slice(1).some((name) => at[name]));
  const change = (changes) => go("stream", { ...at, ...changes }, { replace: true });
  const live = at.live === "1";
  const single = stream.partitions === 1 || Boolean(at.partition);
  const filter = Object.fromEntries(FILTERS.map((name) => [name, at[name] || ""]));
  const exact = at.match !== "part"; // servers check exact filters, which is much faster
  const where = { stream: stream.name, partition: at.partition || "", ...filter, exact };
  const backward = !at.start;
  const search = { ...where, start: at.start || "latest", back: backward };
  const pages = usePages(search);
  const tail = useTail(where, live, pages.again);
  const seen = new Set(tail.rows.map(idOf));
  const rows = [...tail.rows, ...pages.rows.filter((message) => !seen.has(idOf(message)))];
  const numbers = Array.from({ length: stream.partitions }, (_, i) => String(i));
  return html`
    <div class="tools">
      <${Place} key=${`${at.start}/${at.live}`} at=${at} change=${change} single=${single} />
      ${stream.partitions > 1 &&
      (stream.partitions <= CHOICES
        ? html`<select value=${at.partition || ""} aria-label="Partition" onChange=${(event) => change({ partition: event.target.value })}>
            <option value="">All partitions</option>${numbers.map((each) => html`<option key=${each} value=${each}>Partition ${each}</option>`)}</select>`
        : html`<input value=${at.partition || ""} aria-label="Partition" placeholder="Partition" inputmode="numeric"
            onChange=${(event) => change({ partition: event.target.value })} />`)}
      <${Search} value=${at.text} label="Search in values" placeholder="Search in values" onSearch=${(text) => change({ text })} />
      <button type="button" aria-expanded=${more} onClick=${() => setMore(!more)}>Filters</button>
      <button type="button" class="live" aria-pressed=${live}
        onClick=${() => change({ live: !live, start: "" })}><i></i>Live</button>
      <button type="button" onClick=${() => setExporting(true)}>Export</button>
    </div>
    ${exporting && html`<${Export} wanted=${search} onClose=${() => setExporting(false)} />`}
    ${more && html`<div class="tools filters">
      <${Search} value=${at.key} label="Key" placeholder=${exact ? "Key" : "Key contains"} onSearch=${(key) => change({ key })} />
      <${Search} value=${at.subject} label="Subject" placeholder="Subject, such as orders.*" onSearch=${(subject) => change({ subject })} />
      <${Search} value=${at.header} label="Header" placeholder="Header, or header=value" onSearch=${(header) => change({ header })} />
      <select value=${exact ? "" : "part"} aria-label="How filters match" onChange=${(event) => change({ match: event.target.value })}>
        <option value="">Exact match</option>
        <option value="part">Partial match (slower)</option>
      </select>
    </div>`}
    ${tail.error && html`<p class="missing">${tail.error.message}</p>`}
    ${tail.leftOut > 0 && html`<p class="missing">${whole(tail.leftOut)} messages came too fast and are not shown here.</p>`}
    ${pages.page?.problems.map(({ partition, text }) => html`<p class="missing" key=${partition}>Partition ${partition}: ${text}</p>`)}
    ${pages.error
      ? html`<${Problem} error=${pages.error} again=${pages.again} />`
      : rows.length > 0
        ? html`<ol class="messages card flush">${rows.map((message) => html`<${Row} key=${idOf(message)} message=${message} stream=${stream.name}
            session=${session} several=${!single} open=${opened === idOf(message)}
            onOpen=${() => setOpened(opened === idOf(message) ? "" : idOf(message))} />`)}</ol>`
        : pages.busy
          ? html`<${Loading}>Reading …</${Loading}>`
          : html`<section class="card"><${Empty} title="No messages here">
              ${pages.scanned ? `${plural(pages.scanned, "message")} searched, and none fits.` : live ? "New ones appear as they come." : "Publish one, or choose another place."}
            </${Empty}></section>`}
    ${pages.page?.behind && html`<div class="more">
      ${pages.page.searched && html`<span>${plural(pages.scanned, "message")} searched so far</span>`}
      <button type="button" disabled=${pages.busy} onClick=${pages.more}>
        ${pages.busy ? "Reading …" : pages.page.searched ? "Search on" : backward ? "Older messages" : "Newer messages"}</button>
    </div>`}
  `;
}
