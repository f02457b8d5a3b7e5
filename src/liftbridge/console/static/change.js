// The dialog shared by all actions: input fields, a preview, the equivalent command line and the submit button.
import { path, post } from "./api.js";
import { plural } from "./format.js";
import { html, useEffect, useRef, useState } from "./lib.js";
import { Command, Dialog, notify } from "./ui.js";

const NO_PREVIEW = { command: "", plan: null, error: null };

// Fetch the command line and the plan of an action, again whenever `round` changes. Only a preview of the current
// arguments is `fresh`. An older one keeps its command line, to avoid flicker, but never its plan.
function usePreview(action, given, enabled, round) {
  const [preview, setPreview] = useState(NO_PREVIEW);
  const asked = JSON.stringify([action, given, round]);
  useEffect(() => {
    if (!enabled) return undefined;
    const control = new AbortController();
    const timer = setTimeout(async () => {
      try {
        setPreview({ ...NO_PREVIEW, ...(await post(path(`preview/${action}`), given, control.signal)), asked });
      } catch (error) {
        if (!control.signal.aborted) setPreview({ ...NO_PREVIEW, error, asked });
      }
    }, 150);
    return () => {
      clearTimeout(timer);
      control.abort();
    };
  }, [asked, enabled]);
  return enabled && preview.asked === asked ? { ...preview, fresh: true } : { ...NO_PREVIEW, command: preview.command };
}

// `given` holds the action's arguments. `ready` is false until all required fields are filled in. `plan` renders the
// action's plan, and the button then works only while that plan is shown. `button` and `danger` may be functions of it.
export function Change({ title, action, given, session, onClose, onDone, button, danger, ready = true, stay, children, plan }) {
  const [round, setRound] = useState(0);
  const preview = usePreview(action, given, ready, round);
  const ofPlan = (value) => (typeof value === "function" ? value(preview.plan) : value);
  const waiting = Boolean(plan) && ready && !preview.fresh;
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
    if (disabled) return;
    setBusy(true);
    setError(null);
    try {
      const done = await post(path(`do/${action}`, { plan: preview.plan_id }), given);
      if (done.warnings && !stay) setWarned(done);
      else finish(done);
    } catch (refused) {
      setError(refused);
    }
    if (!alive.current) return;
    setBusy(false);
    setRound((old) => old + 1); // a plan is used up by an attempt
  }
  const disabled = busy || !ready || waiting || !session.changes || Boolean(preview.error);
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
      ${waiting && html`<p class="muted" role="status">Checking what this would do …</p>`}
      ${plan && preview.plan && plan(preview.plan)}
      ${refused && html`<p class="wrong" role="alert">${sentence(refused.message)} ${refused.advice}</p>`}
      ${ready && preview.command && !preview.error && html`<div class="same"><span>Equivalent command</span>
        <${Command} line=${preview.command} /></div>`}
      <footer>
        ${!session.changes && html`<p>This console is read-only. Run the command, or start the console with${" "}
          <code>--allow-changes</code>.</p>`}
        <button type="button" onClick=${onClose}>${stay ? "Close" : "Cancel"}</button>
        <button class=${ofPlan(danger) ? "danger" : "main"} disabled=${disabled}>
          ${busy ? "One moment …" : ofPlan(button)}</button>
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
