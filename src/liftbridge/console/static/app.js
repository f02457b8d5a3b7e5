// The application shell: navigation, the health indicator, the login and keyboard shortcuts.
import { get, path, post, useData, whenLoggedOut } from "./api.js";
import { html, render, useEffect, useState } from "./lib.js";
import { go, link, useRoute } from "./route.js";
import { Dialog, Icon, Loaded, Notices, Problem } from "./ui.js";
import { Cluster } from "./cluster.js";
import { Events } from "./events.js";
import { Group, Groups } from "./groups.js";
import { MessagePage } from "./message.js";
import { Overview } from "./overview.js";
import { Queue, Queues } from "./queues.js";
import { Stream } from "./stream.js";
import { Streams } from "./streams.js";

const PAGES = [
  ["overview", "Overview", "o"],
  ["streams", "Streams", "s"],
  ["groups", "Groups", "g"],
  ["queues", "Queues", "q"],
  ["events", "Events", "e"],
  ["cluster", "Cluster", "c"],
];
const VIEWS = {
  overview: Overview,
  streams: Streams,
  stream: Stream,
  message: MessagePage,
  groups: Groups,
  group: Group,
  queues: Queues,
  queue: Queue,
  events: Events,
  cluster: Cluster,
};
const PARENTS = { stream: "streams", message: "streams", group: "groups", queue: "queues" };
const WORDS = { good: "All is well", undone: "Work is not done", warn: "Needs attention", bad: "Something is wrong", unknown: "Health unknown" };

// The media query that enables the dark colours in base.css, for each theme.
const THEMES = { "": "(prefers-color-scheme: dark)", light: "not all", dark: "all" };

function theme(chosen) {
  const { cssRules } = document.querySelector("link[href='base.css']").sheet;
  // The dark colours are in the first media rule.
  [...cssRules].find((rule) => rule.media).media.mediaText = THEMES[chosen];
  dispatchEvent(new Event("themechange"));
}

function Theme() {
  const [chosen, setChosen] = useState(localStorage.getItem("theme") || "");
  function next() {
    const nextTheme = { "": "light", light: "dark", dark: "" }[chosen];
    localStorage.setItem("theme", nextTheme);
    setChosen(nextTheme);
    theme(nextTheme);
  }
  const text = { "": "Auto", light: "Light", dark: "Dark" }[chosen];
  return html`<button type="button" class="quiet" onClick=${next} title="Change the colours">
    <${Icon} name=${chosen === "light" ? "sun" : "moon"} /><span>${text}</span>
  </button>`;
}

function Health() {
  const state = useData(path("health"), { every: 2000 });
  const { data } = state;
  const error = state.error || (state.overdue && state.stale);
  const level = error ? "bad" : data?.level || "waiting";
  const count = !error && data?.findings.filter((each) => each.level !== "note").length;
  useEffect(() => {
    document.documentElement.dataset.health = level;
  }, [level]);
  const shown = level === "good" && data.undone_work ? "undone" : level;
  const text = error ? "No answer" : WORDS[shown] || "Connecting …";
  return html`<a class="health ${shown}" href=${link("overview")} title=${error ? error.message : text}>
    <i></i><span>${text}</span>${count ? html`<b>${count}</b>` : null}
  </a>`;
}

function Keys({ onClose }) {
  const keys = [
    ...PAGES.map(([, name, key]) => [`g ${key}`, name]),
    ["/", "Search on this page"],
    ["n", "New: a stream, or a message in a stream"],
    ["← →", "Older and newer message"],
    ["?", "Show these shortcuts"],
  ];
  return html`<${Dialog} title="Keys" onClose=${onClose}>
    <dl class="keys">${keys.map(([key, text]) => html`<dt><kbd>${key}</kbd></dt><dd>${text}</dd>`)}</dl>
  </${Dialog}>`;
}

function useKeys(showHelp) {
  useEffect(() => {
    let before = "";
    function press(event) {
      const typing = event.target.closest("input, textarea, select, dialog");
      if (typing || event.ctrlKey || event.metaKey || event.altKey) return;
      const page = before === "g" && PAGES.find(([, , key]) => key === event.key);
      before = event.key;
      if (page) go(page[0]);
      else if (event.key === "/") document.querySelector("[data-search]")?.focus();
      else if (event.key === "n") document.querySelector("[data-new]")?.click();
      else if (event.key === "?") showHelp();
      else return;
      event.preventDefault();
    }
    addEventListener("keydown", press);
    return () => removeEventListener("keydown", press);
  }, []);
}

function Frame({ session, onLogout }) {
  const { page, at } = useRoute();
  const [help, setHelp] = useState(false);
  useKeys(() => setHelp(true));
  const View = VIEWS[page] || Overview;
  const section = PARENTS[page] || page;
  useEffect(() => {
    const subject = at.name || at.stream || at.id;
    const title = PAGES.find(([key]) => key === section)?.[1] || "Overview";
    document.title = `${subject ? `${subject} – ` : ""}${title} – Liftbridge`;
    scrollTo(0, 0);
  }, [page, at.name, at.stream, at.id]);
  return html`
    <a class="skip" href="#main" onClick=${(event) => {
      event.preventDefault();
      document.getElementById("main").focus();
    }}>Skip to the content</a>
    <aside>
      <a class="brand" href=${link("overview")}><img src="icon.svg" alt="" width="24" height="24" />Liftbridge</a>
      <${Health} />
      <nav aria-label="Pages">
        ${PAGES.map(([key, name]) => html`<a key=${key} href=${link(key)} aria-current=${key === section ? "page" : null}>
          <${Icon} name=${key} /><span>${name}</span></a>`)}
      </nav>
      <footer>
        ${!session.changes && html`<p class="fixed" title="Start the console with --allow-changes to change the cluster">
          Read-only</p>`}
        <${Theme} />
        ${session.login && html`<button type="button" class="quiet" onClick=${onLogout}>
          <${Icon} name="out" /><span>Log out ${session.user}</span></button>`}
        <small>${session.version}</small>
      </footer>
    </aside>
    <main id="main" tabindex="-1"><${View} key=${page} at=${at} session=${session} /></main>
    ${help && html`<${Keys} onClose=${() => setHelp(false)} />`}
    <${Notices} />
  `;
}

function Login({ onLogin }) {
  const [error, setError] = useState(null);
  const [busy, setBusy] = useState(false);
  async function submit(event) {
    event.preventDefault();
    const form = new FormData(event.target);
    setBusy(true);
    try {
      await post(path("login"), { name: form.get("name"), password: form.get("password") });
      onLogin();
    } catch (refused) {
      setError(refused);
      setBusy(false);
    }
  }
  return html`<form class="login card" onSubmit=${submit}>
    <img src="icon.svg" alt="" width="40" height="40" />
    <h1>Liftbridge</h1>
    <label>Name<input name="name" autocomplete="username" required autofocus /></label>
    <label>Password<input name="password" type="password" autocomplete="current-password" required /></label>
    ${error && html`<p class="wrong" role="alert">${error.message}. ${error.advice}</p>`}
    <button class="main" disabled=${busy}>${busy ? "Checking …" : "Log in"}</button>
  </form>`;
}

const NO_USER = { message: "Nobody is logged in", advice: "Open the console through the proxy that checks users." };
const NO_TOKEN = { message: "This console needs its token", advice: "Open the URL that it printed when it started." };

function App() {
  const [state, setState] = useState({ data: null, error: null });
  async function ask() {
    try {
      setState({ data: await get(path("session")), error: null });
    } catch (error) {
      setState({ data: null, error });
    }
  }
  useEffect(() => {
    whenLoggedOut(() => setState((old) => (old.data?.login || old.data?.token ? { data: { ...old.data, user: null }, error: null } : old)));
    ask();
  }, []);
  async function logout() {
    await post(path("logout"));
    ask();
  }
  return html`<${Loaded} state=${{ ...state, reload: ask }}>
    ${(session) =>
      session.login && session.user == null
        ? html`<${Login} onLogin=${ask} />`
        : session.user == null
          ? html`<${Problem} error=${session.token ? NO_TOKEN : NO_USER} />`
          : html`<${Frame} session=${session} onLogout=${logout} />`}
  </${Loaded}>`;
}

render(html`<${App} />`, document.getElementById("app"));
theme(localStorage.getItem("theme") || "");
