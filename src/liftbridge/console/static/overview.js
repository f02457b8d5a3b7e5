// The overview page: the cluster's health, and each problem with its duration and advice.
import { path, useData } from "./api.js";
import { Traffic } from "./chart.js";
import { bytes, duration, messageCount, plural, rate, short, whole } from "./format.js";
import { html } from "./lib.js";
import { link } from "./route.js";
import { Ago, Badge, Card, Command, Empty, Icon, Loaded, Loading, Outdated } from "./ui.js";

const SHOWN_CHIPS = 8;

export function Finding({ finding }) {
  const { level, title, detail, advice, command, since, streams, queues } = finding;
  return html`<article class="finding ${level}">
    <${Icon} name=${level === "note" ? "events" : "alert"} />
    <div>
      <h3>${title}${level !== "note" && since ? html`<small>for ${duration(Date.now() - since)}</small>` : null}</h3>
      ${detail && html`<p>${detail}</p>`}
      ${streams.length > 0 && html`<p class="chips">
        ${streams.slice(0, SHOWN_CHIPS).map(({ name, partitions }) => html`
          <a key=${name} class="chip" href=${link("stream", { name, tab: "partitions" })}>
            ${partitions.length === 1 ? `${name}/${partitions[0]}` : `${name}, ${plural(partitions.length, "partition")}`}</a>`)}
        ${streams.length > SHOWN_CHIPS && html`<a href=${link("streams", { troubled: true, internal: true })}>and more</a>`}
      </p>`}
      ${queues.length > 0 && html`<p class="chips">
        ${queues.slice(0, SHOWN_CHIPS).map(({ stream, group }) => html`
          <a key=${JSON.stringify([stream, group])} class="chip" href=${link("queue", { stream, group })}>${stream} · ${group}</a>`)}
        ${queues.length > SHOWN_CHIPS && html`<a href=${link("queues")}>and more</a>`}
      </p>`}
      ${advice && html`<p class="advice">${advice}</p>`}
      <${Command} line=${command} />
    </div>
  </article>`;
}

function Verdict({ data, stale }) {
  const { totals, findings } = data;
  const level = stale && data.level !== "bad" ? "unknown" : data.level;
  const wrong = findings.filter((each) => each.level !== "note");
  const size = [["servers", "server"], ["streams", "stream"], ["partitions", "partition"]]
    .filter(([key]) => totals[key])
    .map(([key, word]) => plural(totals[key], word))
    .join(", ");
  const good = data.undone_work ? "All is well with the servers, but some work is not being done" : "All is well";
  const title = { good, bad: "Something is wrong", warn: "Something needs attention" }[level] || "Health unknown";
  const text = {
    good: `${size}. ${totals.streams === 0 ? "There are no streams yet." : "Every partition can store and deliver messages."}`,
    unknown: `${size}. ${stale ? "Their state cannot be checked now." : "The cluster does not report its health to this console."}`,
  }[level] || `${plural(wrong.length, "problem")} in ${size}${totals.streams ? " (not counting internal streams)" : ""}.`;
  return html`<header class="verdict current ${level}">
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

// The servers of an overview. Their states are not known while it is stale.
export function knownServers({ data, stale }) {
  return stale ? data.servers.map((server) => ({ ...server, state: "unknown" })) : data.servers;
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

// A total that lacks some streams is marked, because it would otherwise look as if messages were lost.
function Totals({ totals }) {
  const uncounted = totals.messages == null ? 0 : totals.messages_uncounted;
  const stored = uncounted ? `${totals.messages_exact ? "≥" : "≈"} ${short(totals.messages)}` : messageCount(totals);
  const size = `${totals.size != null && totals.size_uncounted ? "≥ " : ""}${bytes(totals.size)}`;
  return html`<dl class="tiles">
      <${Tile} name="Messages in" value=${rate(totals.in)} unit="/ s" />
      <${Tile} name="Messages out" value=${rate(totals.out)} unit="/ s" />
      <${Tile} name="Stored" value=${stored} unit="messages" />
      <${Tile} name="On disk (one replica)" value=${size} />
    </dl>
    <${Outdated} partitions=${totals.outdated} />
    ${uncounted > 0 && html`<p class="missing">The totals lack ${plural(uncounted, "stream")} that no leader has reported on.</p>`}`;
}

export function Overview() {
  const state = useData(path("overview"), { every: 2000 });
  return html`<${Loaded} state=${state}>${(data) => html`
    <${Verdict} data=${data} stale=${state.stale} />
    ${data.missing.map((text) => html`<p class="missing" key=${text}>${text}</p>`)}
    ${data.findings.length > 0 && html`<section class="findings" aria-label="Problems and notes">
      ${data.findings.map((finding) => html`<${Finding} key=${finding.key} finding=${finding} />`)}
    </section>`}
    <${Totals} totals=${data.totals} />
    <${Traffic} data=${data.traffic} />
    <div class="columns">
      <${Servers} servers=${knownServers(state)} />
      <${Busiest} rows=${data.busiest} partial=${data.partial} />
    </div>
  `}</${Loaded}>`;
}
