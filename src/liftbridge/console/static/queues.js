// The work queue pages: job counts, dead jobs, and the actions on them.
import { path, useData } from "./api.js";
import { Change } from "./change.js";
import { Chart } from "./chart.js";
import { DASH, duration, plural, short, whole } from "./format.js";
import { html, useState } from "./lib.js";
import { Short } from "./message.js";
import { Tile } from "./overview.js";
import { go, link } from "./route.js";
import { Badge, Card, Empty, Loaded, Pager, Search, Time } from "./ui.js";

const ROWS = 50;
const PROBLEMS = 5;
const DEAD_JOBS = [50, 1000]; // shown at first, and on request
const STATES = [
  { key: "waiting", label: "waiting", colour: "--in" },
  { key: "in_progress", label: "in progress", colour: "--out" },
  { key: "delayed", label: "delayed", colour: "--warn" },
  { key: "dead", label: "dead", colour: "--bad" },
];

const age = (time) => (time ? duration(Date.now() - time) : DASH);
const perJob = (jobs) => jobs.deliveries_per_job?.toFixed(2) ?? DASH;

function Headings() {
  return html`<th class="number medium">Workers</th><th class="number">Waiting</th><th class="number medium">In progress</th>
    <th class="number wide">Delayed</th><th class="number">Dead</th><th class="number medium">Oldest</th>
    <th class="number wide">Deliveries per job</th>`;
}

function Counts({ of }) {
  const jobs = of.known ? of : {};
  return html`<td class="number medium">${jobs.workers === 0 && jobs.waiting ? html`<${Badge} level="warn">none</${Badge}>` : whole(jobs.workers)}</td>
    <td class="number">${short(jobs.waiting)}</td><td class="number medium">${short(jobs.in_progress)}</td>
    <td class="number wide">${short(jobs.delayed)}</td>
    <td class="number">${jobs.dead ? html`<${Badge} level="bad">${short(jobs.dead)}</${Badge}>` : short(jobs.dead)}</td>
    <td class="number medium">${age(jobs.oldest)}</td><td class="number wide">${perJob(jobs)}</td>`;
}

export function Queues({ at }) {
  const first = Number(at.first) || 0;
  const state = useData(path("queues", { search: at.search, first, count: ROWS }), { every: 3000 });
  const change = (changes) => go("queues", { ...at, first: "", ...changes }, { replace: true });
  return html`
    <header class="page"><h1>Work queues</h1></header>
    <div class="tools"><${Search} value=${at.search} label="Search queues" placeholder="Search streams and groups"
      onSearch=${(search) => change({ search })} /></div>
    <${Loaded} state=${state}>${(data) => html`
      <section class="card flush">${data.found === 0
        ? html`<${Empty} title=${data.all ? "No queue matches the search" : "No work queues"}>
            ${data.all ? `There are ${data.all}.` : "The workers of a group share the messages of a stream as jobs. The first one creates the queue."}</${Empty}>`
        : html`<table>
            <thead><tr><th>Stream and group</th><${Headings} /></tr></thead>
            <tbody>${data.rows.map((row) => html`<tr key=${JSON.stringify([row.stream, row.group])}>
              <td><a class="title" href=${link("queue", { stream: row.stream, group: row.group })}>${row.stream}</a>
                <div class="muted">${row.group}</div>
                ${row.ordered && html`<${Badge}>ordered</${Badge}>`}
                ${row.paused && html`<${Badge}>paused</${Badge}>`}
                ${row.lost > 0 && html`<${Badge} level="bad">${plural(row.lost, "lost job")}</${Badge}>`}
                ${row.problems.length > 0 && html`<${Badge} level="warn">${plural(row.problems.length, "problem")}</${Badge}>`}</td>
              <${Counts} of=${row} />
            </tr>`)}</tbody></table>`}</section>
      <${Pager} first=${first} count=${ROWS} found=${data.found} onPage=${(start) => change({ first: start })} />
    `}</${Loaded}>`;
}

function QueueChange({ kind, job, queue, ...frame }) {
  const given = { stream: queue.stream, group: queue.group };
  if (job) {
    const retry = kind === "retry";
    const verb = retry ? "Retry" : "Drop";
    return html`<${Change} title=${`${verb} job ${job.partition}/${job.offset}`} action=${`${kind}-job`} button=${verb} danger=${!retry}
      given=${{ ...given, partition: job.partition, offset: job.offset }} ...${frame}>
      <p>${retry
        ? `The workers of this group get the job again, up to ${plural(queue.max_deliver, "time")}.`
        : "The job is never retried. Its dead letter stays in the dead-letter stream."}</p></${Change}>`;
  }
  if (kind === "pause") {
    return html`<${Change} title="Pause the queue" action="pause-queue" given=${given} button="Pause" ...${frame}>
      <p>The workers finish the jobs that they hold, and get no more. Publishers and other groups continue.</p></${Change}>`;
  }
  if (kind === "resume") {
    return html`<${Change} title="Resume the queue" action="resume-queue" given=${given} button="Resume" ...${frame}>
      <p>The workers get jobs again.</p></${Change}>`;
  }
  const planned = (text) => ({ ...frame, plan: ({ jobs }) => html`<p class="plan">${text(jobs)}</p>` });
  if (kind === "lost") {
    return html`<${Change} title="Dismiss lost jobs" action="purge-queue" given=${{ ...given, lost: true }} button="Dismiss"
      ...${planned((jobs) => `The servers stop reporting ${plural(jobs, "lost job")} as a problem. This brings no job back.`)} />`;
  }
  if (kind === "retry") {
    return html`<${Change} title="Retry dead jobs" action="retry-queue" given=${given} button="Retry"
      ...${planned((jobs) => `The workers get ${plural(jobs, "dead job")} again, each up to ${plural(queue.max_deliver, "time")}.`)} />`;
  }
  const dead = kind === "dead";
  return html`<${Change} title=${dead ? "Drop dead jobs" : "Drop open jobs"} action="purge-queue" given=${{ ...given, dead }}
    button="Drop" danger ...${planned((jobs) => (dead
      ? `This drops ${plural(jobs, "dead job")}. The dead letters stay in their stream.`
      : `This drops ${plural(jobs, "job")}: all that are waiting, delayed or in progress. Other groups keep theirs.`))} />`;
}

function OpenJobs({ stream, jobs }) {
  return html`<${Card} title="Open jobs with the most deliveries" flush><table>
    <thead><tr><th>Partition and offset</th><th class="number">Deliveries</th><th>State</th></tr></thead>
    <tbody>${jobs.map(({ partition, offset, deliveries, worker, due }) => html`<tr key=${`${partition}/${offset}`}>
      <td><a href=${link("message", { stream, partition, offset })}>${partition}/${offset}</a></td>
      <td class="number">${whole(deliveries)}</td>
      <td>${worker ? `in progress at ${worker}` : due ? html`next attempt at <${Time} at=${due} />` : "waiting"}</td>
    </tr>`)}</tbody></table></${Card}>`;
}

// Listing dead jobs reads the dead-letter stream, so the list is reloaded only when the counts change.
function DeadJobs({ queue, onChange }) {
  const [count, setCount] = useState(DEAD_JOBS[0]);
  const { stream, group, dead, dead_letters: letters } = queue;
  const state = useData(path("dead-jobs", { stream, group, count, version: `${dead}-${letters}` }));
  const button = (kind, text, job) => html`<button type="button" aria-label=${`${text} job ${job.partition}/${job.offset}`}
    onClick=${() => onChange({ kind, job })}>${text}</button>`;
  const more = dead > count && html`<span class="muted">The first ${whole(count)} of ${whole(dead)}${" "}
    ${count < DEAD_JOBS[1] && html`<button type="button" onClick=${() => setCount(DEAD_JOBS[1])}>Show more</button>`}</span>`;
  return html`<${Card} title="Dead jobs" flush aside=${more}><${Loaded} state=${state}>${({ jobs, problem }) => html`
    ${problem && html`<p class="missing">Keys and values are missing: ${problem}</p>`}<table class="dead">
    <thead><tr><th>Job</th><th>Key, value and reason</th><th class="number wide">Deliveries</th><th class="medium">Died</th><th aria-label="Actions"></th></tr></thead>
    <tbody>${jobs.map((job) => html`<tr key=${`${job.partition}/${job.offset}/${job.letter}`}>
      <td><a href=${link("message", { stream: queue.dead_stream, partition: 0, offset: job.letter })}>${job.partition}/${job.offset}</a></td>
      <td class="reason">${job.value && html`<div class="content">${job.key && html`<b><${Short} value=${job.key} /></b>${" "}`}
        <${Short} value=${job.value} /></div>`}${job.reason || DASH}</td>
      <td class="number wide">${whole(job.deliveries)}</td>
      <td class="medium"><${Time} at=${job.died} /></td>
      <td><div class="tools">${button("retry", "Retry", job)}${button("drop", "Drop", job)}</div></td>
    </tr>`)}</tbody></table>`}</${Loaded}></${Card}>`;
}

export function Queue({ at, session }) {
  const [changing, setChanging] = useState(null);
  const first = Number(at.first) || 0;
  const state = useData(path("queue", { stream: at.stream, group: at.group, first, count: ROWS }), { every: 3000 });
  const button = (kind, text) => html`<button type="button" onClick=${() => setChanging({ kind })}>${text}</button>`;
  return html`
    <p class="crumbs"><a href=${link("queues")}>Work queues</a></p>
    <${Loaded} state=${state}>${({ queue, partitions, found, jobs, history }) => html`
      <header class="page"><div><h1>${queue.group}${queue.ordered && html` <${Badge}>ordered</${Badge}>`}${queue.paused && html` <${Badge}>paused</${Badge}>`}</h1>
        <p>${plural(queue.workers, "worker")} on <a href=${link("stream", { name: queue.stream })}>${queue.stream}</a>, ${plural(queue.done, "job")} done
          ${queue.dead_letters > 0 && html`, <a href=${link("stream", { name: queue.dead_stream })}>${plural(queue.dead_letters, "dead letter")}</a>`}</p></div>
        <div class="tools">${queue.dead > 0 && [button("retry", "Retry dead jobs"), button("dead", "Drop dead jobs")]}
          ${button("open", "Drop open jobs")}
          ${queue.paused ? button("resume", "Resume queue") : button("pause", "Pause queue")}</div></header>
      ${queue.problems.slice(0, PROBLEMS).map((text) => html`<p class="missing" key=${text}>${text}</p>`)}
      ${queue.problems.length > PROBLEMS && html`<p class="missing">and ${plural(queue.problems.length - PROBLEMS, "more problem")}</p>`}
      ${queue.removed > 0 && html`<p class="missing">Retention or a purge of the stream has removed ${plural(queue.removed, "job")} that no worker had finished.${" "}
        ${queue.lost > 0 && button("lost", "Dismiss lost jobs")}</p>`}
      <dl class="tiles">${STATES.map(({ key, label }) => html`<${Tile} key=${key} name=${label[0].toUpperCase() + label.slice(1)}
        value=${queue.known ? short(queue[key]) : DASH} />`)}</dl>
      ${queue.dead > 0 && html`<${DeadJobs} queue=${queue} onChange=${setChanging} />`}
      <${Card} title="Jobs"><${Chart} data=${history} series=${STATES} format=${short} label="Jobs of the queue" /></${Card}>
      ${jobs.length > 0 && html`<${OpenJobs} stream=${queue.stream} jobs=${jobs} />`}
      <${Card} title="Partitions" flush><table>
        <thead><tr><th>Partition</th><${Headings} /></tr></thead>
        <tbody>${partitions.map((each) => html`<tr key=${each.partition}><td>${each.partition}</td><${Counts} of=${each} /></tr>`)}</tbody>
      </table></${Card}>
      <${Pager} first=${first} count=${ROWS} found=${found} onPage=${(start) => go("queue", { ...at, first: start }, { replace: true })} />
      ${changing && html`<${QueueChange} ...${changing} queue=${queue} session=${session} onClose=${() => setChanging(null)} onDone=${state.reload} />`}
    `}</${Loaded}>`;
}
