// Components that several pages share.
import { ago, exact, moment, plural, sentence, whole } from "./format.js";
import { html, useEffect, useRef, useState } from "./lib.js";

// SVG paths of the icons, on a 20 by 20 grid.
const SHAPES = {
  overview: "M3 11h4l2-6 3 11 2-5h3",
  streams: "M3 5h14M3 10h14M3 15h14",
  groups: "M7 9a3 3 0 1 0 0-6 3 3 0 0 0 0 6zM2 17c0-3 2-5 5-5s5 2 5 5M13 9a2.5 2.5 0 1 0 0-5M14 12c2.500 0 4 2 4 5",
  queues: "M3 6v8M7 6v8M11 10h6M14 7l3 3-3 3",
  events: "M10 3a7 7 0 1 0 0 14 7 7 0 0 0 0-14zM10 6v4l3 2",
  cluster: "M3 4h14v5H3zM3 11h14v5H3zM6 6.500h.01M6 13.500h.01",
  copy: "M7 7h9v9H7zM13 7V4H4v9h3",
  save: "M10 3v9M6 9l4 4 4-4M4 16.500h12",
  check: "M4 10.500l4 4 8-9",
  close: "M5 5l10 10M15 5L5 15",
  search: "M9 15A6 6 0 1 0 9 3a6 6 0 0 0 0 12zM13.500 13.500L17 17",
  left: "M12 4l-6 6 6 6",
  right: "M8 4l6 6-6 6",
  plus: "M10 4v12M4 10h12",
  sun: "M10 13a3 3 0 1 0 0-6 3 3 0 0 0 0 6zM10 2v2M10 16v2M2 10h2M16 10h2M4.500 4.500L6 6M14 14l1.500 1.500M15.500 4.500L14 6M6 14l-1.500 1.500",
  moon: "M16.500 12A7 7 0 0 1 8 3.500 7 7 0 1 0 16.500 12z",
  out: "M12 4h4v12h-4M3 10h8M8 7l3 3-3 3",
  help: "M7.500 7.500a2.500 2.500 0 1 1 3.500 2.300c-.7.3-1 .8-1 1.700M10 14.500h.01",
  alert: "M10 3l8 14H2zM10 8v4M10 14.500h.01",
};

export function Icon({ name }) {
  return html`<svg class="icon" viewBox="0 0 20 20" aria-hidden="true"><path d=${SHAPES[name]} /></svg>`;
}

export function Copy({ text, label = "Copy" }) {
  const [done, setDone] = useState(false);
  async function copy() {
    if (navigator.clipboard) await navigator.clipboard.writeText(text);
    else {
      // Without HTTPS, browsers provide navigator.clipboard only on localhost.
      const area = document.createElement("textarea");
      area.value = text;
      document.body.append(area);
      area.select();
      document.execCommand("copy");
      area.remove();
    }
    setDone(true);
    setTimeout(() => setDone(false), 1500);
  }
  return html`<button type="button" class="quiet square" onClick=${copy} title=${label} aria-label=${label}>
    <${Icon} name=${done ? "check" : "copy"} />
  </button>`;
}

// Download strings and byte arrays as one file.
export function save(pieces, name) {
  const link = document.createElement("a");
  link.href = URL.createObjectURL(new Blob(pieces));
  link.download = name;
  link.click();
  setTimeout(() => URL.revokeObjectURL(link.href), 60000);
}

export function Command({ line }) {
  if (!line) return null;
  return html`<div class="command"><code>${line}</code><${Copy} text=${line} label="Copy the command" /></div>`;
}

export function Time({ at, fraction }) {
  return at ? html`<time datetime=${exact(at)} title=${exact(at)}>${moment(at, { fraction })}</time>` : "–";
}

export function Ago({ at }) {
  return at ? html`<time datetime=${exact(at)} title=${exact(at)}>${ago(at)}</time>` : "–";
}

export function Badge({ level = "", children }) {
  return html`<span class="badge ${level}">${children}</span>`;
}

export function Card({ title, aside, children, flush }) {
  return html`<section class="card ${flush ? "flush" : ""}">
    ${(title || aside) && html`<header><h2>${title}</h2>${aside}</header>`}
    ${children}
  </section>`;
}

export function Empty({ title, children }) {
  return html`<div class="empty"><strong>${title}</strong><p>${children}</p></div>`;
}

export function Problem({ error, again }) {
  return html`<div class="empty bad" role="alert">
    <strong>${error.message}</strong>
    <p>${error.advice}</p>
    ${again && html`<button type="button" onClick=${again}>Try again</button>`}
  </div>`;
}

export function Loading({ children = "Loading …" }) {
  return html`<div class="loading" role="status"><span></span>${children}</div>`;
}

// Render the children once the data has loaded, and a spinner or the error until then. Stale data is greyed out below a
// warning. The wrapper is always there, so that an open dialog keeps its input when the data becomes stale.
export function Loaded({ state, children }) {
  const { data, stale } = state;
  if (data) {
    return html`${stale && html`<p class="finding warn one outdated" role="alert"><${Icon} name="alert" /><span>
        <strong>Out of date: this is the state at <${Time} at=${stale.time} />.</strong> ${sentence(stale.message)} ${stale.advice}</span></p>`}
      <div class="loaded ${stale ? "stale" : ""}">${children(data)}</div>`;
  }
  if (state.error) return html`<${Problem} error=${state.error} again=${state.reload} />`;
  return html`<${Loading} />`;
}

// Say that the counts of some partitions are the last that their leaders reported.
export function Outdated({ partitions }) {
  if (!partitions) return null;
  return html`<p class="missing">No leader reports on ${plural(partitions, "partition")} now. The counts and sizes${" "}
    include ${partitions === 1 ? "it" : "them"} as last reported.</p>`;
}

// A search field that calls `onSearch` when the user pauses typing.
export function Search({ value = "", onSearch, label, placeholder }) {
  const [text, setText] = useState(value);
  const timer = useRef(0);
  useEffect(() => setText(value), [value]);
  useEffect(() => () => clearTimeout(timer.current), []);
  function type(event) {
    const typed = event.target.value;
    setText(typed);
    clearTimeout(timer.current);
    timer.current = setTimeout(() => onSearch(typed), 200);
  }
  return html`<label class="search"><${Icon} name="search" /><input
    type="search" value=${text} onInput=${type} placeholder=${placeholder} aria-label=${label} data-search
  /></label>`;
}

export function Pager({ first, count, found, onPage }) {
  if (found <= count) return null;
  const last = Math.min(first + count, found);
  return html`<nav class="pager" aria-label="Pages">
    <span>${whole(first + 1)} to ${whole(last)} of ${whole(found)}</span>
    <button type="button" disabled=${first === 0} onClick=${() => onPage(Math.max(0, first - count))}
      aria-label="Previous page"><${Icon} name="left" /></button>
    <button type="button" disabled=${last >= found} onClick=${() => onPage(first + count)}
      aria-label="Next page"><${Icon} name="right" /></button>
  </nav>`;
}

// A column heading that selects the sort order.
export function Sort({ name, order, down, onSort, children, title, class: kind = "" }) {
  const chosen = order === name;
  return html`<th class=${kind} title=${title} aria-sort=${chosen ? (down ? "descending" : "ascending") : "none"}>
    <button type="button" onClick=${() => onSort(name, chosen ? !down : name !== "name")}>
      ${children}${chosen && html`<i aria-hidden="true">${down ? "↓" : "↑"}</i>`}
    </button>
  </th>`;
}

export function Tabs({ tabs, chosen, href }) {
  return html`<nav class="tabs" aria-label="Parts of this page">
    ${tabs.map(([key, text]) => html`<a key=${key} href=${href(key)} aria-current=${key === chosen ? "page" : null}>
      ${text}</a>`)}
  </nav>`;
}

export function Dialog({ title, onClose, children, wide }) {
  const element = useRef(null);
  useEffect(() => {
    const dialog = element.current;
    dialog.showModal();
    return () => dialog.close();
  }, []);
  function cancel(event) {
    event.preventDefault();
    onClose();
  }
  return html`<dialog ref=${element} class=${wide ? "wide" : ""} onCancel=${cancel} aria-label=${title}>
    <header><h2>${title}</h2><button type="button" class="quiet square" onClick=${onClose} aria-label="Close">
      <${Icon} name="close" /></button></header>
    ${children}
  </dialog>`;
}

// -- notices ------------------------------------------------------------------------------------------------------

let showNotice = () => {};

export function notify(text, level = "good") {
  showNotice({ text, level, id: Math.random() });
}

export function Notices() {
  const [notices, setNotices] = useState([]);
  showNotice = (notice) => {
    setNotices((old) => [...old.slice(-2), notice]);
    setTimeout(() => setNotices((old) => old.filter((each) => each !== notice)), 6000);
  };
  return html`<div class="notices" role="status" aria-live="polite">
    ${notices.map((each) => html`<div key=${each.id} class=${each.level}>${each.text}</div>`)}
  </div>`;
}
