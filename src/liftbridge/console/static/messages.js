// The message list of a stream, with a start position, a direction, filters and a live mode.
import { get, path } from "./api.js";
import { Export } from "./export.js";
import { TIME_INPUT, plural, sentence, typedTime, whole } from "./format.js";
import { html, useEffect, useRef, useState } from "./lib.js";
import { go, link } from "./route.js";
import { Details, Short } from "./message.js";
import { Badge, Empty, Loading, Problem, Search, Time } from "./ui.js";

const COUNT = 50;
const MAX_LIVE_MESSAGES = 500;
const LIVE_POLL_INTERVAL = 400; // milliseconds
const RETRY_DELAY = 3000;
const MAX_PARTITION_CHOICES = 1000; // above this, a text field replaces the drop-down list
const FILTERS = ["text", "key", "subject", "header"];
const FILTER_NAMES = { key: "Key", subject: "Subject", header: "Header" }; // the filters that can be collapsed
const SHOWN_PROBLEMS = 3;
const CURRENT = "latest-per-key";

const idOf = (message) => `${message.partition}/${message.offset}`;

// A key that changes while its page is open comes again on a later page. Keep only its newest message.
function newestPerKey(rows) {
  const keyOf = (message) => (message.key.cut ? idOf(message) : JSON.stringify(message.key));
  return [...new Map(rows.filter((message) => message.key).map((message) => [keyOf(message), message])).values()];
}

// The list is read again whenever `criteria` or `version` changes, and while servers fail to answer in time.
function usePages(criteria, version) {
  const [state, setState] = useState({ rows: [], problems: [], page: null, error: null, busy: true });
  const control = useRef(null);
  async function load(behind) {
    control.current?.abort();
    const own = (control.current = new AbortController());
    setState((old) => ({ ...old, busy: true, error: null }));
    const retry = () => behind || setTimeout(() => own.signal.aborted || load(), RETRY_DELAY);
    try {
      const page = await get(path("messages", { ...criteria, behind, count: COUNT }), own.signal);
      setState((old) => ({
        rows: behind ? [...old.rows, ...page.messages] : page.messages,
        scanned: (behind ? old.scanned : 0) + page.scanned,
        uncovered: behind ? old.uncovered : page.uncovered,
        problems: [...new Map([...(behind ? old.problems : []), ...page.problems].map((each) => [each.partition, each])).values()],
        page,
        error: null,
        busy: false,
      }));
      if (page.late) retry();
    } catch (error) {
      if (own.signal.aborted) return;
      if (error.status === 0 || error.status >= 502) retry();
      setState((old) => ({ ...old, ...(behind ? {} : { rows: [], problems: [], page: null }), error, busy: false }));
    }
  }
  const key = JSON.stringify([criteria, version]);
  useEffect(() => {
    load();
    return () => control.current.abort();
  }, [key]);
  return { ...state, more: () => load(state.page.behind), again: () => load() };
}

// Poll for new messages while `live` is set. The server buffers them between polls. It loses the view after a restart
// or when this computer sleeps, and `again` then reloads the list.
function useTail(criteria, live, again) {
  const [state, setState] = useState({ rows: [], leftOut: 0, error: null });
  const key = JSON.stringify(criteria);
  useEffect(() => {
    setState({ rows: [], leftOut: 0, error: null });
    if (!live) return undefined;
    const control = new AbortController();
    let view = crypto.getRandomValues(new Uint32Array(2)).join("-");
    let known = false;
    let timer = 0;
    async function ask() {
      let wait = LIVE_POLL_INTERVAL;
      try {
        take(await get(path("news", { ...criteria, view }), control.signal));
      } catch (error) {
        if (control.signal.aborted) return;
        setState((old) => ({ ...old, error }));
        wait = RETRY_DELAY;
      }
      timer = setTimeout(ask, wait);
    }
    function take({ begun, messages, left_out: leftOut, problems }) {
      if (begun && known) again();
      known = true;
      if (problems.length) view = `${view}.`; // a failed subscription is not retried, so start a new view
      setState((old) => ({
        rows: [...messages.reverse(), ...(begun ? [] : old.rows)].slice(0, MAX_LIVE_MESSAGES),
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
    // The server returns the next message if the requested one no longer exists.
    const take = (found) => setFull(found.offset === offset ? found : { error: new Error("This message is gone.") });
    get(path("message", { stream, partition, offset })).then(take, (error) => setFull({ error }));
  }, [shown]);
  const where = several ? `${message.partition} / ${whole(message.offset)}` : whole(message.offset);
  return html`<li class=${shown ? "open" : ""}>
    <button type="button" class="line" aria-expanded=${shown} onClick=${onOpen}>
      <span class="when"><${Time} at=${message.time} fraction /></span>
      <span class="where">${where}</span>
      <span class="subject" title=${message.subject}>${message.subject}</span>
      <span class="what">${message.key && html`<b><${Short} value=${message.key} /></b> `}<${Short} value=${message.value} />
        ${message.value.size === 0 && html`<i class="muted">empty</i>`}</span>
      ${message.headers.length > 0 && html`<span class="muted heads">${plural(message.headers.length, "header")}</span>`}
    </button>
    ${message.key?.text && !message.key.cut && html`<a class="history" title="All messages with this key, oldest first"
      href=${link("stream", { name: stream, key: message.key.text, start: "earliest" })}>History</a>`}
    ${shown && html`<div class="inside">
      <p class="crumbs"><a href=${link("message", { stream, partition: message.partition, offset: message.offset })}>
        Link to this message</a></p>
      ${full?.error && html`<${Problem} error=${full.error} />`}
      ${full && !full.error && html`<${Details} message=${full} stream=${stream} session=${session} />`}
    </div>`}
  </li>`;
}

function Place({ at, change, single, keyed }) {
  const start = at.start || "";
  const kind = start === "" ? "latest" : ["earliest", CURRENT].includes(start) ? start : /^\d+$/.test(start) ? "offset" : "time";
  const [chosen, setChosen] = useState(kind);
  const [typed, setTyped] = useState({ offset: start, time: local(start) }[kind] ?? "");
  function choose(event) {
    const next = event.target.value;
    setChosen(next);
    setTyped("");
    if (next === "latest") change({ start: "", live: "" });
    if (next === "earliest" || next === CURRENT) change({ start: next, live: "" });
  }
  function submit(event) {
    event.preventDefault();
    const next = chosen === "time" ? typedTime(typed) : typed;
    if (next) change({ start: next, live: "" });
  }
  return html`<form class="place" onSubmit=${submit}>
    <select value=${chosen} onChange=${choose} aria-label="Where to begin">
      <option value="latest">Newest first</option>
      <option value="earliest">Oldest first</option>
      ${keyed && html`<option value=${CURRENT}>Current values</option>`}
      ${single && html`<option value="offset">From an offset</option>`}
      <option value="time">From a time</option>
    </select>
    ${chosen === "offset" && html`<input inputmode="numeric" pattern="\\d+" required value=${typed} aria-label="Offset" placeholder="Offset"
      onInput=${(event) => setTyped(event.target.value)} />`}
    ${chosen === "time" && html`<input ...${TIME_INPUT} required aria-label="Time"
      value=${typed} onInput=${(event) => setTyped(event.target.value)} />`}
    ${(chosen === "offset" || chosen === "time") && html`<button>Go</button>`}
  </form>`;
}

// Convert a time to the value format of a datetime-local input.
function local(text) {
  if (!typedTime(text)) return "";
  const time = new Date(text);
  return new Date(time.getTime() - time.getTimezoneOffset() * 60000).toISOString().slice(0, 19);
}

function Unreadable({ problems }) {
  return html`${problems.slice(0, SHOWN_PROBLEMS).map(({ partition, text }) => html`<p class="missing" key=${partition}>Partition ${partition}: ${text}</p>`)}
    ${problems.length > SHOWN_PROBLEMS && html`<p class="missing">${plural(problems.length - SHOWN_PROBLEMS, "more partition")} cannot be read either.</p>`}`;
}

function NoRows({ pages, live }) {
  const partly = pages.problems.length > 0;
  const advice = live ? "New messages appear as they arrive." : "Publish one, or choose another start position.";
  return html`<section class="card"><${Empty} title=${partly ? "Some partitions cannot be read" : "No messages here"}>
    ${pages.scanned ? `${plural(pages.scanned, "message")} searched, and none matches.` : partly ? "They may have messages that are not shown here." : advice}
  </${Empty}></section>`;
}

export function Messages({ at, stream, session }) {
  const [exporting, setExporting] = useState(false);
  const [opened, setOpened] = useState("");
  const active = Object.keys(FILTER_NAMES).filter((name) => at[name]);
  const [more, setMore] = useState(active.length > 0);
  useEffect(() => setMore((shown) => shown || Boolean(at.key)), [at.key]);
  const change = (changes) => go("stream", { ...at, ...changes }, { replace: true });
  const live = at.live === "1";
  const single = stream.partitions === 1 || Boolean(at.partition);
  const filter = Object.fromEntries(FILTERS.map((name) => [name, at[name] || ""]));
  const exact = at.match !== "part"; // servers apply exact filters themselves, which is much faster
  const where = { stream: stream.name, partition: at.partition || "", ...filter, exact };
  const backward = !at.start;
  const search = { ...where, start: at.start || "latest", back: backward };
  const pages = usePages(search, [stream.paused, stream.offline]);
  const tail = useTail(where, live, pages.again);
  const seen = new Set(tail.rows.map(idOf));
  const current = at.start === CURRENT;
  const stored = current ? newestPerKey(pages.rows) : pages.rows;
  const rows = [...tail.rows, ...stored.filter((message) => !seen.has(idOf(message)))];
  const paused = stream.paused === stream.partitions && rows.length === 0;
  const numbers = Array.from({ length: stream.partitions }, (_, i) => String(i));
  return html`
    <div class="tools">
      <${Place} key=${`${at.start}/${at.live}`} at=${at} change=${change} single=${single} keyed=${stream.keyed} />
      ${stream.partitions > 1 &&
      (stream.partitions <= MAX_PARTITION_CHOICES
        ? html`<select value=${at.partition || ""} aria-label="Partition" onChange=${(event) => change({ partition: event.target.value })}>
            <option value="">All partitions</option>${numbers.map((each) => html`<option key=${each} value=${each}>Partition ${each}</option>`)}</select>`
        : html`<input value=${at.partition || ""} aria-label="Partition" placeholder="Partition" inputmode="numeric"
            onChange=${(event) => change({ partition: event.target.value })} />`)}
      <${Search} value=${at.text} label="Search in values" placeholder="Search in values" onSearch=${(text) => change({ text })} />
      <button type="button" aria-expanded=${more} onClick=${() => setMore(!more)}>Filters
        ${active.length > 0 && html`<${Badge} level="note">${active.length}</${Badge}>`}</button>
      <button type="button" class="live" aria-pressed=${live}
        onClick=${() => change({ live: !live, start: "" })}><i></i>Live</button>
      <button type="button" onClick=${() => setExporting(true)}>Export</button>
    </div>
    ${exporting && html`<${Export} criteria=${search} onClose=${() => setExporting(false)} />`}
    ${more && html`<div class="tools filters">
      <${Search} value=${at.key} label="Key" placeholder=${exact ? "Key" : "Key contains"} onSearch=${(key) => change({ key })} />
      <${Search} value=${at.subject} label="Subject" placeholder="Subject, such as orders.*" onSearch=${(subject) => change({ subject })} />
      <${Search} value=${at.header} label="Header" placeholder="Header, or header=value" onSearch=${(header) => change({ header })} />
      <select value=${exact ? "" : "part"} aria-label="How filters match" onChange=${(event) => change({ match: event.target.value })}>
        <option value="">Exact match</option>
        <option value="part">Partial match (slower)</option>
      </select>
    </div>`}
    ${!more && active.length > 0 && html`<p class="chips" aria-label="Active filters">
      ${active.map((name) => html`<span class="chip" key=${name}>${FILTER_NAMES[name]}: ${at[name]}</span>`)}
      <button type="button" class="quiet" onClick=${() => change({ key: "", subject: "", header: "" })}>Clear filters</button></p>`}
    ${tail.error && html`<p class="missing">${tail.error.message}</p>`}
    ${tail.leftOut > 0 && html`<p class="missing">${whole(tail.leftOut)} messages came too fast and are not shown here.</p>`}
    ${!paused && html`<${Unreadable} problems=${pages.problems} />`}
    ${!pages.error && pages.uncovered?.map(({ text }) => html`<p class="missing" key=${text}>${sentence(text)}</p>`)}
    ${paused
      ? html`<section class="card"><${Empty} title="This stream is paused">It keeps its messages. Resume it to read them.</${Empty}></section>`
      : pages.error
      ? html`<${Problem} error=${pages.error} again=${pages.again} />`
      : rows.length > 0
        ? html`<ol class="messages card flush">${rows.map((message) => html`<${Row} key=${idOf(message)} message=${message} stream=${stream.name}
            session=${session} several=${!single} open=${opened === idOf(message)}
            onOpen=${() => setOpened(opened === idOf(message) ? "" : idOf(message))} />`)}</ol>`
        : pages.busy
          ? html`<${Loading}>Reading …</${Loading}>`
          : html`<${NoRows} pages=${pages} live=${live} />`}
    ${pages.page?.behind && html`<div class="more">
      ${pages.page.searched && html`<span>${plural(pages.scanned, "message")} searched so far</span>`}
      <button type="button" disabled=${pages.busy} onClick=${pages.more}>
        ${pages.busy ? "Reading …" : pages.page.searched ? "Continue searching" : current ? "More keys" : backward ? "Older messages" : "Newer messages"}</button>
    </div>`}
  `;
}
