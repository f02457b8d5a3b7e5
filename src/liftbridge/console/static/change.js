// The dialog shared by all actions: input fields, a preview, the equivalent command line and the submit button.
import { path, post } from "./api.js";
import { plural, sentence } from "./format.js";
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
// A dialog with `stay` remains open after its action and shows `result`. It repeats the action only through a button of
// its own, so that a second click or a second Enter does nothing.
export function Change({ title, action, given, session, onClose, onDone, button, danger, ready = true, stay, result, children, plan }) {
  const [round, setRound] = useState(0);
  const preview = usePreview(action, given, ready, round);
  const ofPlan = (value) => (typeof value === "function" ? value(preview.plan) : value);
  const waiting = Boolean(plan) && ready && !preview.fresh;
  const [error, setError] = useState(null);
  const [busy, setBusy] = useState(false);
  const [warned, setWarned] = useState(null); // the result of an action that has succeeded with warnings
  const [doneWith, setDoneWith] = useState(null); // the arguments of the last action that has succeeded
  const sending = useRef(false); // `busy` takes effect only with the next rendering
  const alive = useRef(true);
  const input = JSON.stringify(given);
  useEffect(() => () => (alive.current = false), []);
  function finish(done) {
    if (!stay) {
      notify(done.done);
      onClose();
    }
    onDone?.({ ...given, ...done });
  }
  function submit(event) {
    event.preventDefault();
    if (!isDone) send();
  }
  async function send() {
    if (disabled || sending.current) return;
    sending.current = true;
    setBusy(true);
    setError(null);
    try {
      const done = await post(path(`do/${action}`, { plan: preview.plan_id }), given);
      setDoneWith(input);
      if (done.warnings && !stay) setWarned(done);
      else finish(done);
    } catch (refused) {
      setError({ message: refused.message, advice: refused.advice, input });
    }
    if (!alive.current) return;
    sending.current = false;
    setBusy(false);
    setRound((old) => old + 1); // a plan is used up by an attempt
  }
  const disabled = busy || !ready || waiting || !session.changes || Boolean(preview.error);
  const isDone = doneWith === input;
  const refused = (ready && preview.error) || (error?.input === input && error);
  if (warned) {
    const withCommands = (text) => text.split("`").map((part, i) => (i % 2 ? html`<code>${part}</code>` : part));
    return html`<${Dialog} title=${warned.done} onClose=${() => finish(warned)}><form class="change">
      ${warned.warnings.map((text) => html`<p class="missing" role="alert">${withCommands(sentence(text))}</p>`)}
      <footer><button type="button" class="main" onClick=${() => finish(warned)}>Continue</button></footer>
    </form></${Dialog}>`;
  }
  return html`<${Dialog} title=${title} onClose=${onClose}>
    <form class="change" onSubmit=${submit}>
      <div class="inputs">${children}</div>
      <div class="outcome">
        ${waiting && html`<p class="muted" role="status">Checking what this would do …</p>`}
        ${plan && preview.plan && plan(preview.plan)}
        ${refused ? html`<p class="wrong" role="alert">${sentence(refused.message)} ${refused.advice}</p>` : result}
        ${ready && preview.command && !preview.error && html`<div class="same"><span>Equivalent command</span>
          <${Command} line=${preview.command} /></div>`}
      </div>
      <footer>
        ${!session.changes && html`<p>This console is read-only. Run the command, or start the console with${" "}
          <code>--allow-changes</code>.</p>`}
        ${stay && isDone && html`<button type="button" disabled=${disabled}
          onClick=${(event) => event.detail < 2 && send()}>${button} once more</button><span class="gap"></span>`}
        <button type="button" onClick=${onClose}>${stay ? "Close" : "Cancel"}</button>
        <button class=${ofPlan(danger) ? "danger" : "main"} disabled=${disabled || isDone}>
          ${busy ? "One moment …" : ofPlan(button)}</button>
      </footer>
    </form>
  </${Dialog}>`;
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
