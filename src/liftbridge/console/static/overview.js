// The overview page: the cluster's health, and each problem with its duration and advice.
import { path, useData } from "./api.js";
import { Traffic } from "./chart.js";
import { bytes, duration, messageCount, plural, rate, whole } from "./format.js";
import { html } from "./lib.js";
import { link } from "./route.js";
import { Ago, Badge, Card, Command, Empty, Icon, Loaded, Loading } from "./ui.js";

const SHOWN_PARTITIONS = 6;

export function Finding({ finding }) {
  const { level, title, detail, advice, command, since, partitions, queues } = finding;
  return html`<article class="finding ${level}">
    <${Icon} name=${level === "note" ? "events" : "alert"} />
    <div>
      <h3>${title}${level !== "note" && since ? html`<small>for ${duration(Date.now() - since)}</small>` : null}</h3>
      ${detail && html`<p>${detail}</p>`}
      ${partitions.length > 0 && html`<p class="chips">
        ${partitions.slice(0, SHOWN_PARTITIONS).map(({ stream, partition }) => html`
          <a key=${`${stream}/${partition}`} class="chip" href=${link("stream", { name: stream })}>${stream}/${partition}</a>`)}
        ${partitions.length > SHOWN_PARTITIONS && html`<span>and more</span>`}
      </p>`}
      ${queues.length > 0 && html`<p class="chips">
        ${queues.slice(0, SHOWN_PARTITIONS).map(({ stream, group }) => html`
          <a key=${JSON.stringify([stream, group])} class="chip" href=${link("queue", { stream, group })}>${stream} · ${group}</a>`)}
        ${queues.length > SHOWN_PARTITIONS && html`<a href=${link("queues")}>and more</a>`}
      </p>`}
      ${advice && html`<p class="advice">${advice}</p>`}
      <${Command} line=${command} />
    </div>
  </article>`;
}

function Verdict({ data }) {
  const { level, totals, findings } = data;
  const wrong = findings.filter((each) => each.level !== "note");
  const size = [["servers", "server"], ["streams", "stream"], ["partitions", "partition"]]
    .filter(([key]) => totals[key])
    .map(([key, word]) => plural(totals[key], word))
    .join(", ");
  const good = data.undone_work ? "All is well with the servers, but some work is not being done" : "All is well";
  const title = { good, bad: "Something is wrong", warn: "Something needs attention" }[level] || "Health unknown";
  const text = {
    good: `${size}. ${totals.streams === 0 ? "There are no streams yet." : "Every partition can store and deliver messages."}`,
    unknown: `${size}. The cluster does not report its health to this console.`,
  }[level] || `${plural(wrong.length, "problem")} in ${size}${totals.streams ? " (not counting internal streams)" : ""}.`;
  return html`<header class="verdict ${level}">
    <span class="mark"><${Icon} name=${level === "good" ? "check" : level === "unknown" ? "help" : "alert"} /></span>
    <div><h1>${title}</h1><p>${text}</p></div>
  </header>`;
}

export function Tile({ name, value, unit }) {
  return html`<div class="tile"><dt>${name}</dt><dd>${value}${unit && html`<small>${unit}</small>`}</dd></div>`;
}

const STATES = { active: "good", fenced: "bad", silent: "bad", draining: "note", removing: "note" };
const STATE_WORDS = { active: "up", fenced: "down", draining: "drained", removing: "being removed", silent: "no answer", unknown: "not known" };

export function ServerState({ server }) {
  if (server.state === "active" && server.impairment) return html`<${Badge} level="warn">impaired</${Badge}>`;
  const level = server.state === "active" && server.problems?.length ? "warn" : STATES[server.state] || "";
  return html`<${Badge} level=${level}>${STATE_WORDS[server.state] || server.state}</${Badge}>`;
}

export function FullIn({ space }) {
  return space?.full && html`<small class="under ${space.urgent ? "wrong" : ""}">full ${space.full}</small>`;
}

function Servers({ servers }) {
  const most = Math.max(1, ...servers.map((server) => server.leaders));
  return html`<${Card} title="Servers" flush aside=${html`<a href=${link("cluster")}>Manage</a>`}>
    <table>
      <thead><tr><th>Server</th><th>State</th><th class="wide">Leads</th><th class="number medium">On disk</th>
        <th class="number">Free</th><th class="medium">Version</th></tr></thead>
      <tbody>${servers.map((server) => html`<tr key=${server.id}>
        <td><strong>${server.id}</strong>${server.controller && html` <${Badge}>controller</${Badge}>`}
          <small class="under">${server.address}</small></td>
        <td><${ServerState} server=${server} /></td>
        <td class="wide"><span class="bar"><meter min="0" max=${most} value=${server.leaders}
          aria-label="Share of the leaderships"></meter>${whole(server.leaders)} of ${whole(server.replicas)}</span></td>
        <td class="number medium">${bytes(server.disk)}</td>
        <td class="number">${bytes(server.space?.free)}<${FullIn} space=${server.space} /></td>
        <td class="medium">${server.version || "–"}</td>
      </tr>`)}</tbody>
    </table>
  </${Card}>`;
}

function Busiest({ rows, partial }) {
  return html`<${Card} title="Busiest streams" flush aside=${html`<a href=${link("streams")}>All streams</a>`}>
    ${partial
      ? html`<${Loading} />`
      : rows.length === 0
      ? html`<${Empty} title="No streams yet">A stream records a NATS subject. <a href=${link("streams")}>Create one</a>.</${Empty}>`
      : html`<table>
          <thead><tr><th>Stream</th><th class="number">In / s</th><th class="number wide">Messages</th>
            <th class="number">Newest</th></tr></thead>
          <tbody>${rows.map((row) => html`<tr key=${row.name}>
            <td><a href=${link("stream", { name: row.name })}>${row.name}</a></td>
            <td class="number">${rate(row.in)}</td>
            <td class="number wide">${messageCount(row)}</td>
            <td class="number"><${Ago} at=${row.newest} /></td>
          </tr>`)}</tbody>
        </table>`}
  </${Card}>`;
}

export function Overview() {
  const state = useData(path("overview"), { every: 2000 });
  return html`<${Loaded} state=${state}>${(data) => html`
    <${Verdict} data=${data} />
    ${data.missing.map((text) => html`<p class="missing" key=${text}>${text}</p>`)}
    ${data.findings.length > 0 && html`<section class="findings" aria-label="Problems and notes">
      ${data.findings.map((finding) => html`<${Finding} key=${finding.key} finding=${finding} />`)}
    </section>`}
    <dl class="tiles">
      <${Tile} name="Messages in" value=${rate(data.totals.in)} unit="/ s" />
      <${Tile} name="Messages out" value=${rate(data.totals.out)} unit="/ s" />
      <${Tile} name="Stored" value=${messageCount(data.totals)} unit="messages" />
      <${Tile} name="On disk (one replica)" value=${bytes(data.totals.size)} />
    </dl>
    <${Traffic} data=${data.traffic} />
    <div class="columns">
      <${Servers} servers=${data.servers} />
      <${Busiest} rows=${data.busiest} partial=${data.partial} />
    </div>
  `}</${Loaded}>`;
}
