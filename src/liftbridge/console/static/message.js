// The page for one complete message, at a URL that can be shared.
import { PublishAgain } from "./again.js";
import { get, path, useData } from "./api.js";
import { bytes, whole } from "./format.js";
import { html, useEffect, useState } from "./lib.js";
import { go, link } from "./route.js";
import { Card, Copy, Icon, Loaded, notify, Time } from "./ui.js";
import { Value } from "./values.js";

// Show bytes on one line, as text or, if they are not UTF-8, in hexadecimal.
export function Short({ value }) {
  if (!value) return "–";
  if (value.text != null) return html`<span>${value.text}${value.cut && "…"}</span>`;
  const binary = atob(value.base64);
  const hex = [...binary.slice(0, 48)].map((each) => each.charCodeAt(0).toString(16).padStart(2, "0")).join(" ");
  return html`<span class="muted" title="not text">${hex}${binary.length > 48 && " …"}</span>`;
}

export function Details({ message, stream, session }) {
  const [again, setAgain] = useState(false);
  const facts = [
    ["Stored", html`<${Time} at=${message.time} fraction />`],
    ["Subject", message.subject],
    message.reply && ["Reply to", message.reply],
    message.key && ["Key", html`<${Short} value=${message.key} />`],
    ["Size", bytes(message.value.size)],
  ].filter(Boolean);
  return html`
    <dl class="facts">${facts.map(([name, value]) => html`<div key=${name}><dt>${name}</dt><dd>${value}</dd></div>`)}</dl>
    ${message.headers.length > 0 && html`<table class="headers"><thead><tr><th>Header</th><th>Value</th></tr></thead>
      <tbody>${message.headers.map(({ name, value }) => html`<tr key=${name}><td>${name}</td><td><${Short} value=${value} /></td></tr>`)}
      </tbody></table>`}
    <${Value} key=${`${message.partition}/${message.offset}`} value=${message.value} stream=${stream}
      name=${`${stream}-${message.partition}-${message.offset}${message.value.text == null ? ".bin" : ".txt"}`} />
    <div class="tools"><button type="button" onClick=${() => setAgain(true)}>Publish again</button></div>
    ${again && html`<${PublishAgain} ...${{ stream, message, session }} onClose=${() => setAgain(false)} />`}
  `;
}

export function MessagePage({ at, session }) {
  const { stream, partition, offset } = at;
  const state = useData(path("message", { stream, partition, offset }));
  // The offset in the URL may have no message, because compaction, expiry and purges leave gaps.
  const shown = state.fresh && state.data ? state.data.offset : Number(offset);
  const open = (next) => go("message", { stream, partition, offset: String(next) }, { replace: true });
  async function older() {
    if (shown === 0) return;
    try {
      const criteria = { stream, partition, start: String(shown - 1), back: true, count: 1 };
      const { messages } = await get(path("messages", criteria));
      if (messages.length) open(messages[0].offset);
      else notify("There is no older message.");
    } catch (error) {
      notify(error.message, "warn");
    }
  }
  const newer = () => open(shown + 1);
  useEffect(() => {
    function press(event) {
      if (event.target.closest("input, textarea, select, dialog") || event.altKey || event.metaKey || event.ctrlKey) return;
      if (event.key === "ArrowLeft") older();
      else if (event.key === "ArrowRight") newer();
    }
    addEventListener("keydown", press);
    return () => removeEventListener("keydown", press);
  }, [stream, partition, shown]);
  return html`
    <p class="crumbs"><a href=${link("streams")}>Streams</a> <a href=${link("stream", { name: stream })}>${stream}</a>
      <a href=${link("stream", { name: stream, partition })}>Partition ${partition}</a></p>
    <header class="page"><h1>Message ${whole(Number(offset))}
        <${Copy} text=${location.href} label="Copy the link to this message" /></h1>
      <button type="button" onClick=${older} disabled=${shown === 0} aria-label="Older message">
        <${Icon} name="left" /></button>
      <button type="button" onClick=${newer} aria-label="Newer message"><${Icon} name="right" /></button>
    </header>
    <${Loaded} state=${state}>${(message) => html`
      ${message.offset !== Number(offset) && html`<p class="missing">Message ${whole(Number(offset))} is gone. This is the next
        one, ${whole(message.offset)}.</p>`}
      <${Card}><${Details} message=${message} stream=${stream} session=${session} /></${Card}>
    `}</${Loaded}>
  `;
}
