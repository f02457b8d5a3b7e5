// Requests to the console's server. Each carries a custom header that other sites cannot send.
import { useCallback, useEffect, useRef, useState } from "./lib.js";
import { query } from "./route.js";

const HEADERS = { "x-liftbridge-console": "1", "x-liftbridge-token": token() };
// The request timeout in seconds. Without one, a request could hang forever after a laptop sleeps or a proxy dies.
const TIMEOUT_SECONDS = 40;
// Data counts as stale once its refresh has taken this many seconds.
const OVERDUE_SECONDS = 8;
const OVERDUE = { message: `No answer for ${OVERDUE_SECONDS} seconds`, advice: "The console or the cluster may be busy or down." };

// Move the token from the URL, where it would be shared with every link, to the storage of this site and port.
function token() {
  const key = `token ${location.pathname}`;
  const given = new URLSearchParams(location.search).get("token");
  if (given && /^[\w-]+$/.test(given)) {
    localStorage.setItem(key, given);
    history.replaceState(null, "", location.pathname + location.hash);
  }
  return localStorage.getItem(key) || "";
}

export class ApiError extends Error {
  // `final` says that the thing does not exist or may not be seen, as opposed to a failure to find out.
  constructor(status, text, advice, final = false) {
    super(text);
    this.final = final;
    this.status = status;
    this.advice = advice;
  }
}

const noResponse = () => new ApiError(0, "The console does not answer.", "Check that `liftbridge console` runs.");

let onLoggedOut = () => {};

export function whenLoggedOut(act) {
  onLoggedOut = act;
}

export function path(name, parameters = {}) {
  return `api/${name}${query(parameters)}`;
}

async function ask(url, options = {}) {
  const { signal: given, ...others } = options;
  const control = new AbortController();
  const end = () => control.abort();
  const timer = setTimeout(end, TIMEOUT_SECONDS * 1000);
  given?.addEventListener("abort", end);
  let response, text;
  try {
    response = await fetch(url, { ...others, signal: control.signal, headers: { ...HEADERS, ...options.headers } });
    text = await response.text();
  } catch (error) {
    if (given?.aborted) throw error;
    throw noResponse();
  } finally {
    clearTimeout(timer);
    given?.removeEventListener("abort", end);
  }
  const found = parsed(text);
  if (response.ok && found) return found;
  throw refusal(url, response, found);
}

function refusal(url, response, found) {
  if (!found?.error) {
    // The response is not from the console, so it is a proxy's error page or login page.
    const advice = response.ok ? "Reload the page: you may have to log in again." : "Check that `liftbridge console` runs behind it.";
    return new ApiError(response.status, `A proxy has answered instead of the console, with ${response.status}.`, advice);
  }
  if (response.status === 401 && !url.endsWith("login")) onLoggedOut(found.error);
  return new ApiError(response.status, found.error, found.advice, [403, 404].includes(response.status));
}

function parsed(text) {
  try {
    return JSON.parse(text);
  } catch {
    return null;
  }
}

export function get(url, signal) {
  return ask(url, { signal });
}

// Yield the JSON lines of a streaming response as they arrive. Stops early if the connection is lost or times out.
export async function* lines(url, signal) {
  const response = await fetch(url, { signal, headers: HEADERS }).catch(() => {
    throw noResponse();
  });
  if (!response.headers.get("content-type")?.includes("ndjson")) throw refusal(url, response, parsed(await response.text()));
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let begun = "";
  for (;;) {
    const timer = setTimeout(() => reader.cancel(), TIMEOUT_SECONDS * 1000);
    const { value, done } = await reader.read().catch(() => ({ done: true }));
    clearTimeout(timer);
    if (done) return;
    const parts = value.split("\n");
    parts[0] = begun + parts[0];
    begun = parts.pop();
    yield* parts.map((line) => JSON.parse(line));
  }
}

export function post(url, body = {}, signal) {
  const headers = { "content-type": "application/json" };
  return ask(url, { method: "POST", body: JSON.stringify(body), headers, signal });
}

// Fetch a URL, and poll it every `every` milliseconds while the page is visible. When the URL changes, the old data
// stays until the new data arrives, to avoid flicker. Data that cannot be refreshed stays too, and `stale` then says
// why and from what time it is. After a final refusal, such as that of a deleted stream, no data is left.
export function useData(url, { every = 0 } = {}) {
  const [state, setState] = useState({ data: null, error: null, url: null });
  const refetch = useRef(() => {});
  useEffect(() => {
    if (!url) return undefined;
    const control = new AbortController();
    let timer = 0;
    let asking = false;
    async function ask() {
      clearTimeout(timer);
      if (asking) return;
      asking = true;
      let wait = every;
      const overdue = setTimeout(() => setState((old) => ({ ...old, overdue: true })), OVERDUE_SECONDS * 1000);
      try {
        const data = await get(url, control.signal);
        setState({ data, error: null, url, time: Date.now() });
        // A partial snapshot has only the servers, and the streams follow shortly.
        wait = every && (data.partial ? 500 : Math.max(every, data.interval || 0));
      } catch (error) {
        if (control.signal.aborted) return;
        setState((old) => ({ data: old.url === url && !error.final ? old.data : null, error, url, time: old.time }));
        wait = every && Math.max(every, 3000);
      } finally {
        clearTimeout(overdue);
        asking = false;
      }
      if (wait && !document.hidden) timer = setTimeout(ask, wait);
    }
    const onVisible = () => !document.hidden && every && ask();
    document.addEventListener("visibilitychange", onVisible);
    refetch.current = ask;
    ask();
    return () => {
      control.abort();
      clearTimeout(timer);
      document.removeEventListener("visibilitychange", onVisible);
    };
  }, [url, every]);
  const reload = useCallback(() => refetch.current(), []);
  const failure = state.error || (state.overdue && OVERDUE);
  const time = state.data?.stale?.time ?? state.time;
  const stale = state.data && (failure ? { message: failure.message, advice: failure.advice, time } : state.data.stale);
  return { ...state, stale, fresh: state.url === url, reload };
}
