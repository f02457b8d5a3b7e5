// Requests to the console's server. Each has a header that no other site can send.
import { useCallback, useEffect, useRef, useState } from "./lib.js";
import { query } from "./route.js";

const HEADERS = { "x-liftbridge-console": "1" };
// After a laptop has slept, or a proxy has gone, a request may never end by itself.
const SECONDS = 40;

export class Refused extends Error {
  constructor(status, text, advice) {
    super(text);
    this.status = status;
    this.advice = advice;
  }
}

const silence = () => new Refused(0, "The console does not answer.", "Check that `liftbridge console` runs.");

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
  const timer = setTimeout(end, SECONDS * 1000);
  given?.addEventListener("abort", end);
  let response, text;
  try {
    response = await fetch(url, { ...others, signal: control.signal, headers: { ...HEADERS, ...options.headers } });
    text = await response.text();
  } catch (error) {
    if (given?.aborted) throw error;
    throw silence();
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
    // Pages of a proxy, and of its login.
    const advice = response.ok ? "Reload the page: you may have to log in again." : "Check that `liftbridge console` runs behind it.";
    return new Refused(response.status, `A proxy has answered instead of the console, with ${response.status}.`, advice);
  }
  if (response.status === 401 && !url.endsWith("login")) onLoggedOut(found.error);
  return new Refused(response.status, found.error, found.advice);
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

// The objects in the lines of a long answer, as they come. It ends early if the connection is lost or stays silent.
export async function* lines(url, signal) {
  const response = await fetch(url, { signal, headers: HEADERS }).catch(() => {
    throw silence();
  });
  if (!response.headers.get("content-type")?.includes("ndjson")) throw refusal(url, response, parsed(await response.text()));
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let begun = "";
  for (;;) {
    const timer = setTimeout(() => reader.cancel(), SECONDS * 1000);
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

// What a URL answers, asked for again and again while the page is visible. While another URL is asked for, the old
// answer stays, so that nothing flickers.
export function useData(url, { every = 0 } = {}) {
  const [state, setState] = useState({ data: null, error: null, url: null });
  const again = useRef(() => {});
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
      try {
        const data = await get(url, control.signal);
        setState({ data, error: null, url });
        // The streams follow within moments of the servers.
        wait = every && (data.partial ? 500 : Math.max(every, data.interval || 0));
      } catch (error) {
        if (control.signal.aborted) return;
        setState((old) => ({ data: old.url === url ? old.data : null, error, url }));
        wait = every && Math.max(every, 3000);
      } finally {
        asking = false;
      }
      if (wait && !document.hidden) timer = setTimeout(ask, wait);
    }
    const onVisible = () => !document.hidden && every && ask();
    document.addEventListener("visibilitychange", onVisible);
    again.current = ask;
    ask();
    return () => {
      control.abort();
      clearTimeout(timer);
      document.removeEventListener("visibilitychange", onVisible);
    };
  }, [url, every]);
  const reload = useCallback(() => again.current(), []);
  return { ...state, fresh: state.url === url, reload };
}
