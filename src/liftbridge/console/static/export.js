// The dialog that saves search results as a file. The server sends chunks, and the last one marks the file as complete.
import { lines, path } from "./api.js";
import { Field, Select } from "./change.js";
import { plural, sentence, whole } from "./format.js";
import { html, useEffect, useRef, useState } from "./lib.js";
import { Dialog, save } from "./ui.js";

const FORMATS = [
  ["jsonl", "JSON lines"],
  ["csv", "CSV with commas"],
  ["csv-semicolons", "CSV with semicolons"],
];
const HINTS = {
  jsonl: "For programs. liftbridge publish --input json accepts this format.",
  csv: "For spreadsheets and data frames.",
  "csv-semicolons": "For spreadsheets that use a decimal comma.",
};
const COUNTS = [100, 1000, 10000, 100000];

function Saved({ count, end, name }) {
  return html`<p class="ack" role="status">${count ? `${plural(count, "message")} saved as ${name}.` : "No message matches, so nothing is saved."}</p>
    ${end.limited && html`<p class="missing">More messages match than this file contains. <code>liftbridge subscribe --json</code> and${" "}
      <code>liftbridge table</code> write any number.</p>`}
    ${end.problems.map(({ partition, text }) => html`<p class="wrong" key=${partition}>Partition ${partition} is missing or incomplete: ${text}</p>`)}
    ${end.uncovered.map(({ text }) => html`<p class="missing" key=${text}>${sentence(text)}</p>`)}
    ${end.notes.map((text) => html`<p class="missing" key=${text}>${text}</p>`)}`;
}

// `criteria` holds the search parameters of the message list.
export function Export({ criteria, onClose }) {
  const [format, setFormat] = useState("jsonl");
  const [count, setCount] = useState("10000");
  const [state, setState] = useState({});
  const control = useRef(null);
  useEffect(() => () => control.current?.abort(), []);
  async function submit(event) {
    event.preventDefault();
    const { signal } = (control.current = new AbortController());
    const name = `${criteria.stream}.${format.split("-")[0]}`;
    const pieces = [];
    setState({ busy: true, count: 0, scanned: 0 });
    try {
      for await (const { text, ...line } of lines(path("export", { ...criteria, format, count }), signal)) {
        pieces.push(new Blob([text]));
        setState({ ...line, name, busy: !line.end });
        if (line.end && line.count) save(pieces, name);
        if (line.end) return;
      }
      throw new Error("The export was cut off, so nothing is saved. Try again.");
    } catch (error) {
      if (!signal.aborted) setState({ error });
    }
  }
  const counts = COUNTS.map((each) => [String(each), `the ${criteria.back ? "newest" : "first"} ${whole(each)}`]);
  return html`<${Dialog} title="Export messages" onClose=${onClose}>
    <form class="change" onSubmit=${submit}>
      <p>The file contains all matching messages in full, including those that the list does not show yet.</p>
      <div class="fields">
        <${Field} label="Format" hint=${HINTS[format]}><${Select} value=${format} options=${FORMATS} onValue=${setFormat} /></${Field}>
        <${Field} label="At most"><${Select} value=${count} options=${counts} onValue=${setCount} /></${Field}>
      </div>
      ${state.busy && html`<p class="plan" role="status">${plural(state.scanned, "message")} searched, ${whole(state.count)} exported …</p>`}
      ${state.end && html`<${Saved} ...${state} />`}
      ${state.error && html`<p class="wrong" role="alert">${sentence(state.error.message)} ${state.error.advice}</p>`}
      <footer>
        <button type="button" onClick=${onClose}>${state.end ? "Close" : "Cancel"}</button>
        <button class="main" disabled=${state.busy}>Export</button>
      </footer>
    </form>
  </${Dialog}>`;
}
