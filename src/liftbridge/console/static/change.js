// The dialog shared by all actions: input fields, a preview, the equivalent command line and the submit button.
import { path, post } from "./api.js";
import { plural } from "./format.js";
import { html, useEffect, useRef, useState } from "./lib.js";
import { Command, Dialog, notify } from "./ui.js";

function usePreview(action, given, enabled) {
  const [preview, setPreview] = useState({ command: "", plan: null, error: null });
  const text = JSON.stringify(given);
  useEffect(() => {
    if (!enabled) return undefined;
    const control = new AbortController();
    const timer = setTimeout(async () => {
      try {
        setPreview({ error: null, ...(await post(path(`preview/${action}`), given, control.signal)) });
      } catch (error) {
        if (!control.signal.aborted) setPreview((old) => ({ ...old, plan: null, error }));
      }
    }, 150);
    return () => {
      clearTimeout(timer);
      control.abort();
    };
  }, [action, text, enabled]);
  return preview;
}

// `given` holds the action's arguments. `ready` is false until all required fields are filled in.
export function Change({ title, action, given, session, onClose, onDone, button, danger, ready = true, stay, children, plan }) {
  const preview = usePreview(action, given, ready);
  const [error, setError] = useState(null);
  const [busy, setBusy] = useState(false);
  const [warned, setWarned] = useState(null); // the result of an action that has succeeded with warnings
  const alive = useRef(true);
  useEffect(() => () => (alive.current = false), []);
  function finish(done) {
    if (!stay) {
      notify(done.done);
      onClose();
    }
    onDone?.({ ...given, ...done });
  }
  async function submit(event) {
    event.preventDefault();
    setBusy(true);
    setError(null);
    try {
      const done = await post(path(`do/${action}`), given);
      if (done.warnings && !stay) setWarned(done);
      else finish(done);
    } catch (refused) {
      setError(refused);
    }
    if (alive.current) setBusy(false);
  }
  const refused = error || (ready && preview.error);
  if (warned) {
    const withCommands = (text) => text.split("`").map((part, i) => (i % 2 ? html`<code>${part}</code>` : part));
    return html`<${Dialog} title=${warned.done} onClose=${() => finish(warned)}><form class="change">
      ${warned.warnings.map((text) => html`<p class="missing" role="alert">${withCommands(sentence(text))}</p>`)}
      <footer><button type="button" class="main" onClick=${() => finish(warned)}>Continue</button></footer>
    </form></${Dialog}>`;
  }
  return html`<${Dialog} title=${title} onClose=${onClose}>
    <form class="change" onSubmit=${submit}>
      ${children}
      ${plan && preview.plan && plan(preview.plan)}
      ${refused && html`<p class="wrong" role="alert">${sentence(refused.message)} ${refused.advice}</p>`}
      ${ready && preview.command && !preview.error && html`<div class="same"><span>Equivalent command</span>
        <${Command} line=${preview.command} /></div>`}
      <footer>
        ${!session.changes && html`<p>This console is read-only. Run the command, or start the console with${" "}
          <code>--allow-changes</code>.</p>`}
        <button type="button" onClick=${onClose}>${stay ? "Close" : "Cancel"}</button>
        <button class=${danger ? "danger" : "main"} disabled=${busy || !ready || !session.changes || Boolean(preview.error)}>
          ${busy ? "One moment …" : button}</button>
      </footer>
    </form>
  </${Dialog}>`;
}

export function sentence(text) {
  const first = text.charAt(0).toUpperCase() + text.slice(1);
  return /[.!?]$/.test(first) ? first : `${first}.`;
}

export function Field({ label, hint, children }) {
  return html`<label class="field"><span>${label}</span>${children}${hint && html`<small>${hint}</small>`}</label>`;
}

export function Input({ value, onValue, ...rest }) {
  return html`<input value=${value} onInput=${(event) => onValue(event.target.value)} spellcheck="false"
    autocomplete="off" ...${rest} />`;
}

export function Select({ value, onValue, options, ...rest }) {
  return html`<select value=${value} onChange=${(event) => onValue(event.target.value)} ...${rest}>
    ${options.map(([key, text]) => html`<option key=${key} value=${key}>${text}</option>`)}
  </select>`;
}

// List the partition moves of a rebalance preview.
export function Moves({ plan }) {
  if (!plan.count) return html`<p class="plan">Nothing has to move.</p>`;
  return html`<div class="plan"><p>${plural(plan.count, "partition")} would move:</p>
    <ul>${plan.moves.map((move) => html`<li key=${`${move.stream}/${move.partition}`}>
      <strong>${move.stream}/${move.partition}</strong> ${move.before.join(", ")} → ${move.after.join(", ")}</li>`)}</ul>
    ${plan.count > plan.moves.length && html`<p>and ${plural(plan.count - plan.moves.length, "more", "more")}</p>`}
  </div>`;
}
