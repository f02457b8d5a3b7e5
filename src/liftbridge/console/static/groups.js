// The consumer group pages: members, positions and the history of the lag.
import { path, useData } from "./api.js";
import { Change, Field, Input, Select } from "./change.js";
import { Chart } from "./chart.js";
import { DASH, TIME_INPUT, ago, duration, plural, sentence, short, typedTime, whole } from "./format.js";
import { html, useState } from "./lib.js";
import { go, link } from "./route.js";
import { Badge, Card, Empty, Loaded, Pager, Search } from "./ui.js";

const ROWS = 50;
const LAG = [{ key: "lag", label: "lag", colour: "--in" }];

function Streams({ names }) {
  return html`${names.slice(0, 3).map((name, i) => html`${i > 0 && ", "}<a key=${name} href=${link("stream", { name })}>${name}</a>`)}
    ${names.length > 3 && ` and ${names.length - 3} more`}`;
}

function waiting({ lag, lag_seconds }) {
  return lag && lag_seconds != null ? duration(1000 * lag_seconds) : DASH;
}

// The lag is only a lower bound while the leaders of some partitions do not answer.
const lagText = (group, format) => `${group.unknown && group.lag != null ? "≥ " : ""}${format(group.lag)}`;

function Lost({ count }) {
  return count > 0 && html`<${Badge} level="bad">${short(count)} lost</${Badge}>`;
}

export function Groups({ at }) {
  const first = Number(at.first) || 0;
  const state = useData(path("groups", { search: at.search, first, count: ROWS }), { every: 3000 });
  const change = (changes) => go("groups", { ...at, first: "", ...changes }, { replace: true });
  return html`
    <header class="page"><h1>Consumer groups</h1></header>
    <div class="tools"><${Search} value=${at.search} label="Search groups" placeholder="Search groups and streams"
      onSearch=${(search) => change({ search })} /></div>
    <${Loaded} state=${state}>${(data) => html`
      ${data.incomplete && html`<p class="missing">Some groups or positions may be missing: ${data.incomplete}</p>`}
      <section class="card flush">${data.found === 0
        ? html`<${Empty} title=${data.all ? "No group matches the search" : "No consumer groups"}>
            ${data.all ? `There are ${data.all}.` : "The members of a group share the partitions of streams."}</${Empty}>`
        : html`<table>
            <thead><tr><th>Group</th><th class="wide">Streams</th><th class="number">Members</th><th class="number">Lag</th>
              <th class="number medium">Oldest waits</th><th class="number wide">Last commit</th></tr></thead>
            <tbody>${data.rows.map((row) => html`<tr key=${row.id}>
              <td><a class="title" href=${link("group", { id: row.id })}>${row.id}</a> <${Lost} count=${row.lost} /></td>
              <td class="wide"><${Streams} names=${row.streams} /></td>
              <td class="number">${row.members || html`<${Badge} level=${row.lag ? "warn" : ""}>no members</${Badge}>`}</td>
              <td class="number">${lagText(row, short)}</td>
              <td class="number medium">${waiting(row)}</td><td class="number wide">${ago(row.commit_time)}</td>
            </tr>`)}</tbody></table>`}</section>
      <${Pager} first=${first} count=${ROWS} found=${data.found} onPage=${(start) => change({ first: start })} />
    `}</${Loaded}>`;
}

function Member({ member }) {
  const streams = Object.entries(member.streams);
  return html`<tr><td class="name">${member.id}</td><td>${streams.map(([name, numbers]) => html`<div key=${name}>
    <a href=${link("stream", { name })}>${name}</a> <span class="muted">${numbers.length ? ranges(numbers) : "waits for partitions"}</span></div>`)}</td></tr>`;
}

// Format numbers as ranges: 0, 1, 2, 5 becomes "0–2, 5".
function ranges(numbers) {
  const found = [];
  for (const number of [...numbers].sort((a, b) => a - b)) {
    const last = found.at(-1);
    if (last && last[1] === number - 1) last[1] = number;
    else found.push([number, number]);
  }
  return found.map(([from, to]) => (from === to ? from : `${from}–${to}`)).join(", ");
}

const PLACES = [
  ["latest", "Only new messages"],
  ["earliest", "The oldest messages"],
  ["time", "Messages since a time"],
  ["offset", "An offset"],
];

function Positions({ plan }) {
  return html`<div class="plan"><p>${plan.count ? `${plural(plan.count, "position")} would change:` : "Nothing would change."}</p>
    <ul>${plan.positions.map((each) => html`<li key=${`${each.stream}/${each.partition}`}><strong>${each.stream}/${each.partition}</strong>
      ${each.before == null ? " begins" : ` ${whole(each.before + 1)} →`} ${whole(each.after + 1)}</li>`)}</ul>
    ${plan.uncovered.map(({ text }) => html`<p class="missing" key=${text}>${sentence(text)}</p>`)}</div>`;
}

// The dialog that resets a group's positions, with a preview of the old and new ones.
function ResetGroup({ group, session, onClose, onDone }) {
  const [place, setPlace] = useState("latest");
  const [offset, setOffset] = useState("");
  const [time, setTime] = useState("");
  const [stream, setStream] = useState(group.streams.length === 1 ? group.streams[0] : "");
  const to = { time: typedTime(time), offset: /^\d+$/.test(offset.trim()) ? offset.trim() : "" }[place] ?? place;
  const streams = [["", "all its streams"], ...group.streams.map((name) => [name, name])];
  return html`<${Change} title=${`Reset ${group.id}`} action="reset-group" given=${{ group: group.id, stream, to }} session=${session}
    ready=${to !== "" && group.members === 0} button="Reset" onClose=${onClose} onDone=${onDone}
    plan=${(plan) => html`<${Positions} plan=${plan} />`}>
    ${group.members > 0
      ? html`<p>The group has ${plural(group.members, "member")}, which would keep reading from the old positions. Stop them first.</p>`
      : html`<div class="fields">
          <${Field} label="Stream"><${Select} value=${stream} options=${streams} onValue=${setStream} /></${Field}>
          <${Field} label="Continue with"><${Select} value=${place} options=${PLACES} onValue=${setPlace} /></${Field}>
          ${place === "time" && html`<${Field} label="Time"><${Input} ...${TIME_INPUT} value=${time} onValue=${setTime} /></${Field}>`}
          ${place === "offset" && html`<${Field} label="Offset" hint="a whole number">
            <${Input} inputmode="numeric" value=${offset} onValue=${setOffset} /></${Field}>`}
        </div>`}
  </${Change}>`;
}

function DeleteGroup({ group, session, onClose }) {
  return html`<${Change} title=${`Delete ${group.id}?`} action="delete-group" given=${{ group: group.id }} session=${session} danger
    ready=${group.members === 0} button="Delete for good" onClose=${onClose} onDone=${() => go("groups")}>
    ${group.members > 0
      ? html`<p>The group has ${plural(group.members, "member")}, which would store its positions again. Stop them first.</p>`
      : html`<p>Its positions in ${plural(group.streams.length, "stream")} are deleted. The messages stay. A member that joins
          later starts at its own start position, so it may miss messages or get them again.</p>`}
  </${Change}>`;
}

export function Group({ at, session }) {
  const [deleting, setDeleting] = useState(false);
  const [resetting, setResetting] = useState(false);
  const first = Number(at.first) || 0;
  const state = useData(path("group", { id: at.id, first, count: ROWS }), { every: 3000 });
  return html`
    <p class="crumbs"><a href=${link("groups")}>Consumer groups</a></p>
    <${Loaded} state=${state}>${({ group, members, positions, found, lags }) => html`
      <header class="page"><div><h1>${group.id}</h1>
        <p>${plural(group.members, "member")}${group.coordinator && `, coordinated by ${group.coordinator}`}</p></div>
        <button type="button" onClick=${() => setResetting(true)}>Reset positions</button>
        <button type="button" onClick=${() => setDeleting(true)}>Delete</button></header>
      ${group.lost > 0 && html`<p class="missing">Retention or a purge removed ${plural(group.lost, "message")} that this group had not read.</p>`}
      <${Card} title=${`Lag: ${lagText(group, whole)} ${group.lag === 1 ? "message" : "messages"}`}>
        <${Chart} data=${lags} series=${LAG} format=${short} label="Lag of the group" /></${Card}>
      <${Card} title="Members" flush>${members.length
        ? html`<table><thead><tr><th>Member</th><th>Reads</th></tr></thead><tbody>${members.map((member) =>
            html`<${Member} key=${member.id} member=${member} />`)}</tbody></table>`
        : html`<${Empty} title="No members">The positions are kept, and a new member continues from them.</${Empty}>`}</${Card}>
      <${Card} title="Positions" flush><table>
        <thead><tr><th>Partition</th><th class="number medium">Handled up to</th><th class="number medium">Newest</th>
          <th class="number">Lag</th><th class="number">Oldest waits</th><th class="number medium">Last commit</th>
          <th class="wide">Member</th></tr></thead>
        <tbody>${positions.map((each) => html`<tr key=${`${each.stream}/${each.partition}`}>
          <td><a href=${link("stream", { name: each.stream, partition: each.partition })}>${each.stream}/${each.partition}</a>${" "}
            <${Lost} count=${each.lost} /> ${each.skipped.length > 0 && html`<${Badge}>skips ${ranges(each.skipped)}</${Badge}>`}</td>
          <td class="number medium">${each.position === -1 ? "the beginning" : whole(each.position)}</td>
          <td class="number medium">${each.end === -1 ? "–" : whole(each.end)}</td>
          <td class="number">${whole(each.lag)}</td><td class="number">${waiting(each)}</td>
          <td class="number medium">${ago(each.commit_time)}</td><td class="wide">${each.member || "–"}</td></tr>`)}</tbody></table></${Card}>
      <${Pager} first=${first} count=${ROWS} found=${found} onPage=${(start) => go("group", { ...at, first: start }, { replace: true })} />
      ${deleting && html`<${DeleteGroup} group=${group} session=${session} onClose=${() => setDeleting(false)} />`}
      ${resetting && html`<${ResetGroup} group=${group} session=${session} onClose=${() => setResetting(false)} onDone=${state.reload} />`}
    `}</${Loaded}>`;
}
