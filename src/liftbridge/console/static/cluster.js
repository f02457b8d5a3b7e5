// The cluster page: the servers and the operations on them, with previews and progress.
import { path, useData } from "./api.js";
import { Moves } from "./change.js";
import { Ask } from "./forms.js";
import { bytes, whole } from "./format.js";
import { html, useState } from "./lib.js";
import { Finding, FullIn, ServerState, knownServers } from "./overview.js";
import { Badge, Loaded } from "./ui.js";

function question(asked) {
  const { what, server } = asked;
  switch (what) {
    case "drain":
      return {
        title: `Drain ${server}?`, action: "drain", given: { server }, button: "Drain",
        text: "It transfers the leadership of its partitions to other servers. It can then be stopped or upgraded without a pause for clients.",
      };
    case "undrain":
      return { title: `Let ${server} lead again?`, action: "drain", given: { server, end: true }, button: "Let it lead",
        text: "It gets its share of the leaderships back." };
    case "remove":
      return { title: `Remove ${server} for good?`, action: "remove", given: { server }, button: "Remove", danger: true,
        text: "Its replicas move to other servers, then the cluster forgets it. For a restart or an upgrade, drain it instead." };
    case "keep":
      return { title: `Keep ${server}?`, action: "remove", given: { server, end: true }, button: "Keep it",
        text: "Replicas that have already moved are not moved back." };
    case "rebalance":
      return { title: "Spread partitions evenly?", action: "rebalance", given: {}, button: "Rebalance",
        text: "Replicas move apart over zones and machines, and every server gets its share of replicas and leaderships. Clients keep working meanwhile.",
        plan: (plan) => html`<${Moves} plan=${plan} />` };
    case "stop":
      return { title: "Stop rebalancing?", action: "rebalance", given: { end: true }, button: "Stop", text: "Moves that are in progress continue.",
        plan: () => null };
    default:
      return { title: "Transfer leadership to the preferred leaders?", action: "elect", given: {}, button: "Elect",
        text: "After failures, leaders may be unevenly spread. This transfers leadership back to the first replica of each partition." };
  }
}

function Server({ server, onAsk, several }) {
  const ask = (what) => () => onAsk({ what, server: server.id });
  return html`<article class="card server">
    <header><h2>${server.id}</h2><${ServerState} server=${server} />${server.controller && html`<${Badge}>controller</${Badge}>`}</header>
    <dl class="facts">
      <div><dt>Address</dt><dd>${server.address || "–"}</dd></div>
      <div><dt>Leads</dt><dd>${whole(server.leaders)} of ${whole(server.replicas)}</dd></div>
      <div><dt>On disk</dt><dd>${bytes(server.disk)}</dd></div>
      <div><dt>Free</dt><dd>${server.space ? `${bytes(server.space.free)} of ${bytes(server.space.total)}` : "–"}</dd></div>
      <div><dt>Trend of free space</dt><dd>${server.space?.trend || "–"}<${FullIn} space=${server.space} /></dd></div>
      <div><dt>Checked for damage</dt><dd>${server.stored ? `${Math.floor((100 * server.checked) / server.stored)}%` : "–"}</dd></div>
      <div><dt>Version</dt><dd>${server.version || "–"}</dd></div>
      ${server.rack && html`<div><dt>Zone</dt><dd>${server.rack}</dd></div>`}
      ${several && server.machine && html`<div><dt>Machine</dt><dd>${server.machine}</dd></div>`}
    </dl>
    ${server.hindrance && html`<p class="wrong">${server.hindrance}</p>`}
    ${server.problems?.map((each) => html`<p class="wrong" key=${each.text}>${each.text}. ${each.advice}</p>`)}
    ${server.state && several && html`<footer>
      ${server.state === "removing"
        ? html`<button type="button" onClick=${ask("keep")}>Keep it</button>`
        : html`${server.state === "draining"
              ? html`<button type="button" onClick=${ask("undrain")}>Let it lead again</button>`
              : html`<button type="button" onClick=${ask("drain")}>Drain</button>`}
            <button type="button" class="quiet danger" onClick=${ask("remove")}>Remove</button>`}
    </footer>`}
  </article>`;
}

export function Cluster({ session }) {
  const [asked, setAsked] = useState(null);
  const state = useData(path("overview"), { every: 2000 });
  return html`
    <header class="page"><div><h1>Cluster</h1></div>
      ${state.data?.servers.length > 1 && html`
        <button type="button" onClick=${() => setAsked({ what: "elect" })}>Elect preferred leaders</button>
        <button type="button" onClick=${() => setAsked({ what: "rebalance" })}>Rebalance</button>`}
    </header>
    <${Loaded} state=${state}>${(data) => html`
      ${data.findings.length > 0 && html`<section class="findings" aria-label="Problems and operations in progress">
        ${data.findings.map((finding) => html`<${Finding} key=${finding.key} finding=${finding} />`)}</section>`}
      ${data.findings.some((each) => each.key === "moving") && html`<div class="more"><button type="button"
        onClick=${() => setAsked({ what: "stop" })}>Stop rebalancing</button></div>`}
      <div class="servers">${[...knownServers(state)].sort((a, b) => a.id.localeCompare(b.id, "en", { numeric: true })).map((server) => html`<${Server} key=${server.id} server=${server} onAsk=${setAsked}
        several=${data.servers.length > 1} />`)}</div>
      ${data.servers.length === 1 && html`<p class="hint">A single server cannot fail over. With three servers, the
        cluster survives the loss of any one of them.</p>`}
    `}</${Loaded}>
    ${asked && html`<${Ask} ...${question(asked)} session=${session} onClose=${() => setAsked(null)} onDone=${state.reload} />`}
  `;
}
