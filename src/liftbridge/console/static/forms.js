// The dialogs that change streams and publish messages.
import { Change, Field, Input, Select } from "./change.js";
import { clock, plural } from "./format.js";
import { html, useState } from "./lib.js";
import { link } from "./route.js";

const FROM_SERVER = "server default";

// Input fields for stream settings. An empty field shows the server's default as a placeholder, if it is known.
function SettingFields({ settings, values, onChange, inEffect = {} }) {
  return html`<div class="fields">${settings.map(({ name, label, hint, choices }) => {
    const given = { value: values[name] || "", onValue: (value) => onChange(name, value) };
    const first = inEffect[name] ? `${FROM_SERVER}: ${inEffect[name].text}` : FROM_SERVER;
    return html`<${Field} key=${name} label=${label} hint=${hint}>
      ${choices.length
        ? html`<${Select} ...${given} options=${[["", first], ...choices]} />`
        : html`<${Input} ...${given} placeholder=${inEffect[name]?.value} />`}
    </${Field}>`;
  })}</div>`;
}

function filled(values) {
  return Object.fromEntries(Object.entries(values).filter(([, value]) => value !== ""));
}

function replicasHint(typed, durability) {
  if (typed === "1" && durability === "replicated") return "The durability that you chose overrules 1: the stream gets 3 copies, as servers allow.";
  if (typed === "1") return "A single copy is unavailable while its server is down, and lost with its disk.";
  if (typed === "" || typed === "0") return "The stream gets 3 copies on different servers. With fewer servers, it gains copies as they join.";
  return "The number of copies, each on a different server.";
}

export function CreateStream({ session, onClose, onDone }) {
  const [given, setGiven] = useState({ name: "", subject: "", partitions: "1", replicas: "" });
  const [settings, setSettings] = useState({});
  const set = (name) => (value) => setGiven((old) => ({ ...old, [name]: value }));
  return html`<${Change} title="New stream" action="create-stream" given=${{ ...given, settings: filled(settings) }}
    session=${session} ready=${given.name !== ""} button="Create" onClose=${onClose} onDone=${onDone}>
    <${Field} label="Name"><${Input} value=${given.name} onValue=${set("name")} autofocus required /></${Field}>
    <${Field} label="NATS subjects" hint="The stream records messages published on these subjects. Wildcards * and > are allowed. Separate several by commas.">
      <${Input} value=${given.subject} onValue=${set("subject")} placeholder=${given.name || "the name"} /></${Field}>
    <div class="fields">
      <${Field} label="Partitions" hint="Readers of a group share them. Messages keep their order within one.">
        <${Input} value=${given.partitions} onValue=${set("partitions")} inputmode="numeric" /></${Field}>
      <${Field} label="Replicas" hint=${replicasHint(given.replicas.trim(), settings.durability)}>
        <${Input} value=${given.replicas} onValue=${set("replicas")} placeholder="automatic" inputmode="numeric" /></${Field}>
    </div>
    <details><summary>Settings</summary>
      <${SettingFields} settings=${session.settings} values=${settings} onChange=${(name, value) => setSettings((old) => ({ ...old, [name]: value }))} />
    </details>
  </${Change}>`;
}

function Removal({ sentences }) {
  return html`<div class="plan">${sentences.map((text) => html`<p key=${text}>${text}</p>`)}</div>`;
}

const removes = (plan) => plan?.sentences.length > 0;

// The dialog for a stream's settings. An empty field follows the server's configuration.
export function EditStream({ name, settings, session, onClose, onDone }) {
  const own = Object.fromEntries(settings.filter((each) => each.own).map((each) => [each.name, each.value]));
  const [values, setValues] = useState(own);
  const changed = Object.entries(filled(values)).filter(([key, value]) => own[key] !== value);
  const reset = Object.keys(own).filter((key) => values[key] === "");
  const given = { name, settings: Object.fromEntries(changed), reset: Object.fromEntries(reset.map((key) => [key, "yes"])) };
  const inEffect = Object.fromEntries(settings.filter((each) => !each.own).map((each) => [each.name, each]));
  return html`<${Change} title=${`Settings of ${name}`} action="edit-stream" given=${given} session=${session}
    ready=${changed.length + reset.length > 0} onClose=${onClose} onDone=${onDone} danger=${removes}
    button=${(plan) => (removes(plan) ? "Save and remove messages" : "Save")}
    plan=${(plan) => removes(plan) && html`<${Removal} ...${plan} />`}>
    <p>An empty field follows the configuration of the server.</p>
    <${SettingFields} values=${values} inEffect=${inEffect} settings=${session.settings.filter((each) => !each.fixed)}
      onChange=${(key, value) => setValues((old) => ({ ...old, [key]: value }))} />
  </${Change}>`;
}

export function PurgeStream({ row, session, onClose, onDone }) {
  const [place, setPlace] = useState("time");
  const [typed, setTyped] = useState("7d");
  const before = place === "time" ? `${typed} ago` : typed;
  const given = place === "all" ? { name: row.name, everything: true } : { name: row.name, before };
  const places = [["time", "Messages older than"], ["offset", "Messages before an offset"], ["all", "All messages"]];
  return html`<${Change} title=${`Purge ${row.name}`} action="purge-stream" given=${given} session=${session} danger
    ready=${place === "all" || typed !== ""} button="Remove messages" ...${{ onClose, onDone }}
    plan=${(plan) => html`<${Removal} sentences=${removes(plan) ? plan.sentences : ["There is nothing to remove."]} />`}>
    <div class="fields">
      <${Field} label="What to remove"><${Select} value=${place} options=${places} onValue=${(next) => {
        setPlace(next);
        setTyped(next === "time" ? "7d" : "");
      }} /></${Field}>
      ${place === "time" && html`<${Field} label="Age" hint="such as 7d or 12h"><${Input} value=${typed} onValue=${setTyped} /></${Field}>`}
      ${place === "offset" && html`<${Field} label="Offset"><${Input} value=${typed} onValue=${setTyped} inputmode="numeric" /></${Field}>`}
    </div>
  </${Change}>`;
}

export function EraseKey({ row, session, onClose, onDone }) {
  const [key, setKey] = useState("");
  return html`<${Change} title=${`Erase a key of ${row.name}`} action="erase-key" given=${{ name: row.name, key }} danger
    ready=${key !== ""} button="Erase key" ...${{ session, onClose, onDone }}>
    <p>All messages that the key has had so far are removed from the files of every replica and mirror. Older backups, copies and subscribers keep theirs.</p>
    <${Field} label="Key"><${Input} value=${key} onValue=${setKey} /></${Field}>
  </${Change}>`;
}

export function DeleteStream({ row, session, onClose, onDone }) {
  const [typed, setTyped] = useState("");
  return html`<${Change} title=${`Delete ${row.name}?`} action="delete-stream" given=${{ name: row.name }} danger
    session=${session} ready=${!session.changes || typed === row.name} button="Delete for good" onClose=${onClose} onDone=${onDone}
    plan=${({ messages }) => html`<p class="plan">${messages == null
      ? "The number of its messages is unknown."
      : `Up to ${plural(messages, "message")} would be deleted.`}</p>`}>
    <p>The stream and all its messages are deleted, and so are the positions of groups in it. This cannot be undone.</p>
    ${session.changes && html`<${Field} label=${`Type ${row.name} to confirm`}>
      <${Input} value=${typed} onValue=${setTyped} autofocus /></${Field}>`}
  </${Change}>`;
}

// A confirmation dialog for an action without options.
export function Ask({ title, text, action, given, button, session, onClose, onDone, danger, plan }) {
  return html`<${Change} ...${{ title, action, given, button, session, onClose, onDone, danger, plan }}>
    <p>${text}</p></${Change}>`;
}

export function SetNumber({ title, text, label, name, value, least, action, given, button, session, onClose, onDone }) {
  const [typed, setTyped] = useState(String(value));
  return html`<${Change} title=${title} action=${action} given=${{ ...given, [name]: typed }} session=${session}
    ready=${/^\d+$/.test(typed) && Number(typed) >= least} ...${{ button, onClose, onDone }}>
    <p>${text}</p>
    <${Field} label=${label}><${Input} value=${typed} onValue=${setTyped} inputmode="numeric" autofocus /></${Field}>
  </${Change}>`;
}

export function Publish({ stream, partitions, keyed, session, onClose, onDone }) {
  const [given, setGiven] = useState({ key: "", value: "", partition: "", after: "" });
  const [headers, setHeaders] = useState([]);
  const [ack, setAck] = useState(null);
  const set = (name) => (value) => setGiven((old) => ({ ...old, [name]: value }));
  const filledIn = headers.filter(([name, value]) => name || value);
  const result = ack && html`<p class="ack" role="status">${ack.done}, at ${clock(ack.time, { fraction: true })}.${" "}
    <a href=${link("message", { stream, partition: ack.partition, offset: ack.offset })}>Show it</a></p>`;
  const places = [["", given.key ? "by the key" : "0"], ...Array.from({ length: Math.min(partitions, 1000) }, (_, i) => [String(i), String(i)])];
  function setHeader(index, at, value) {
    setHeaders((old) => old.map((each, i) => (i === index ? each.map((part, j) => (j === at ? value : part)) : each)));
  }
  return html`<${Change} title=${`Publish to ${stream}`} action="publish" given=${{ ...given, stream, headers: filledIn }} stay result=${result}
    session=${session} button="Publish" onClose=${onClose} onDone=${(done) => {
      setAck(done);
      onDone?.(done);
    }}>
    <${Field} label="Value"><textarea rows="5" autofocus spellcheck="false" value=${given.value}
      onInput=${(event) => set("value")(event.target.value)}></textarea></${Field}>
    <div class="fields">
      <${Field} label="Key"><${Input} value=${given.key} onValue=${set("key")} /></${Field}>
      ${keyed && html`<${Field} label="Only after" hint="the offset of the key's newest message, or none">
        <${Input} value=${given.after} onValue=${set("after")} placeholder="no condition" /></${Field}>`}
      ${partitions > 1 && !keyed && html`<${Field} label="Partition"><${Select} value=${given.partition} options=${places}
        onValue=${set("partition")} /></${Field}>`}
    </div>
    ${headers.map(([name, value], i) => html`<div class="fields" key=${i}>
      <${Field} label="Header"><${Input} value=${name} onValue=${(text) => setHeader(i, 0, text)} /></${Field}>
      <${Field} label="Header value"><${Input} value=${value} onValue=${(text) => setHeader(i, 1, text)} /></${Field}>
    </div>`)}
    <button type="button" class="quiet" onClick=${() => setHeaders((old) => [...old, ["", ""]])}>Add a header</button>
  </${Change}>`;
}
