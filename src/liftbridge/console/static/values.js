// Displays a message value as text, as collapsible JSON, in hexadecimal, or decoded with the user's Protobuf
// descriptors.
import { path, post } from "./api.js";
import { sentence } from "./format.js";
import { html, useEffect, useMemo, useState } from "./lib.js";
import { Copy, Icon, save, notify } from "./ui.js";

const CHILDREN = 100; // entries of an object or array that are shown initially
const HEX_BYTES = 4096;

// Matches JSON strings and numbers. Strings come first, so that digits inside them are not taken for numbers.
const PARTS = /"[^"\\]*(?:\\.[^"\\]*)*"|-?\d[\d.eE+-]*/gs;
const NUMBER = "\u0000number";

// A number in its original spelling, since JavaScript would round values beyond 2^53.
class ExactNumber {
  constructor(text) {
    this.text = text;
  }
}

export function parsed(text) {
  if (!/^\s*[[{"]/.test(text)) return undefined;
  try {
    JSON.parse(text); // validate first, since the replacement could turn invalid JSON into valid JSON
    // Not every browser gives the reviver a number's source text, so wrap each number in an object that holds it.
    const marked = text.replace(PARTS, (part) => (part[0] === '"' ? part : JSON.stringify({ [NUMBER]: part })));
    return JSON.parse(marked, (_, value) => (value?.[NUMBER] === undefined ? value : new ExactNumber(value[NUMBER])));
  } catch {
    return undefined;
  }
}

function Leaf({ value }) {
  if (value instanceof ExactNumber) return html`<span class="json-number">${value.text}</span>`;
  const kind = value === null ? "null" : typeof value;
  return html`<span class="json-${kind}">${JSON.stringify(value)}</span>`;
}

export function Json({ value, name, depth = 0 }) {
  const [most, setMost] = useState(CHILDREN);
  const label = name == null ? null : html`<span class="json-name">${name}</span>`;
  if (value === null || typeof value !== "object" || value instanceof ExactNumber) {
    return html`<div class="json-leaf">${label}<${Leaf} value=${value} /></div>`;
  }
  const entries = Array.isArray(value) ? value.map((each, i) => [i, each]) : Object.entries(value);
  const size = Array.isArray(value) ? `[${entries.length}]` : `{${entries.length}}`;
  return html`<details class="json" open=${depth < 2}>
    <summary>${label}<span class="muted">${size}</span></summary>
    ${entries.slice(0, most).map(([key, each]) => html`<${Json} key=${key} name=${key} value=${each} depth=${depth + 1} />`)}
    ${entries.length > most && html`<button type="button" class="quiet" onClick=${() => setMost(most * 10)}>
      ${entries.length - most} more</button>`}
  </details>`;
}

export function bytesOf(value) {
  if (value.text != null) return new TextEncoder().encode(value.text);
  return Uint8Array.from(atob(value.base64), (each) => each.charCodeAt(0));
}

function base64Of(bytes) {
  let text = "";
  for (let i = 0; i < bytes.length; i += 32768) text += String.fromCharCode(...bytes.subarray(i, i + 32768));
  return btoa(text);
}

function Hex({ value }) {
  const [most, setMost] = useState(HEX_BYTES);
  const bytes = useMemo(() => bytesOf(value), [value]);
  const lines = [];
  for (let at = 0; at < Math.min(bytes.length, most); at += 16) {
    const part = [...bytes.subarray(at, at + 16)];
    const hex = part.map((each) => each.toString(16).padStart(2, "0")).join(" ").padEnd(47);
    const text = part.map((each) => (each >= 32 && each < 127 ? String.fromCharCode(each) : ".")).join("");
    lines.push(`${at.toString(16).padStart(6, "0")}  ${hex}  ${text}`);
  }
  return html`<pre class="value">${lines.join("\n")}</pre>
    ${bytes.length > most && html`<button type="button" class="quiet" onClick=${() => setMost(most * 8)}>More</button>`}`;
}

// -- Protobuf -----------------------------------------------------------------------------------------------------

const storeName = (stream) => `protobuf:${stream}`;

function remembered(stream) {
  try {
    return JSON.parse(localStorage.getItem(storeName(stream)));
  } catch {
    return null;
  }
}

function remember(stream, known) {
  try {
    localStorage.setItem(storeName(stream), JSON.stringify(known));
  } catch {
    notify("The browser has no room for the descriptors, so they are lost when this page closes.", "warn");
  }
}

function Protobuf({ value, stream }) {
  const [known, setKnown] = useState(() => remembered(stream));
  const [state, setState] = useState({});
  useEffect(() => {
    if (!known?.type) return;
    const given = { descriptors: known.descriptors, type: known.type, value: base64Of(bytesOf(value)) };
    post(path("decode"), given).then(
      (found) => setState({ value: found.value }),
      (error) => setState({ error }),
    );
  }, [known, value]);
  async function read(event) {
    const file = event.target.files[0];
    if (!file) return;
    const descriptors = base64Of(new Uint8Array(await file.arrayBuffer()));
    try {
      const { types } = await post(path("types"), { descriptors });
      choose({ name: file.name, descriptors, types, type: types[0] });
    } catch (error) {
      setState({ error });
    }
  }
  function choose(next) {
    remember(stream, next);
    setKnown(next);
  }
  return html`<div class="protobuf">
    <div class="tools">
      <label class="file"><input type="file" onChange=${read} />${known ? known.name : "Choose descriptors"}</label>
      ${known && html`<select value=${known.type} aria-label="Message type"
        onChange=${(event) => choose({ ...known, type: event.target.value })}>
        ${known.types.map((type) => html`<option key=${type}>${type}</option>`)}</select>`}
    </div>
    ${!known && html`<p class="muted">A file of <code>protoc --include_imports --descriptor_set_out=FILE</code>. It stays in
      this browser.</p>`}
    ${state.error && html`<p class="wrong" role="alert">${sentence(state.error.message)} ${state.error.advice}</p>`}
    ${state.value && !state.error && html`<div class="value"><${Json} value=${state.value} /></div>`}
  </div>`;
}

// -- value viewer -------------------------------------------------------------------------------------------------

export function Value({ value, stream, name }) {
  const json = useMemo(() => (value.text == null ? undefined : parsed(value.text)), [value]);
  const forms = [json !== undefined && "JSON", value.text != null && "Text", "Hex", "Protobuf"].filter(Boolean);
  const [chosen, setChosen] = useState(remembered(stream)?.type && value.text == null ? "Protobuf" : forms[0]);
  const form = forms.includes(chosen) ? chosen : forms[0];
  return html`<div class="forms">
    <div class="choices" role="group" aria-label="How the value is shown">
      ${forms.map((each) => html`<button key=${each} type="button" aria-pressed=${each === form}
        onClick=${() => setChosen(each)}>${each}</button>`)}
      <span class="gap"></span>
      ${value.text != null && html`<${Copy} text=${value.text} label="Copy the value" />`}
      <button type="button" class="quiet square" title="Save the value" aria-label="Save the value"
        onClick=${() => save([bytesOf(value)], name)}><${Icon} name="save" /></button>
    </div>
    ${form === "JSON" && html`<div class="value"><${Json} value=${json} /></div>`}
    ${form === "Text" && html`<pre class="value">${value.text || html`<span class="muted">empty</span>`}</pre>`}
    ${form === "Hex" && html`<${Hex} value=${value} />`}
    ${form === "Protobuf" && html`<${Protobuf} value=${value} stream=${stream} />`}
  </div>`;
}
