// Hash-based routing, as in `#/stream?name=orders`. Names are query parameters because they may contain any character.
// The server never sees the fragment, so a reverse proxy can serve the console below any path.
import { useEffect, useState } from "./lib.js";

// Build a query string, omitting parameters without a value.
export function query(parameters) {
  const given = Object.entries(parameters).filter(([, value]) => value != null && value !== "" && value !== false);
  return given.length ? `?${new URLSearchParams(given.map(([key, value]) => [key, value === true ? "1" : value]))}` : "";
}

export function link(page, parameters = {}) {
  return `#/${page}${query(parameters)}`;
}

export function parse(hash) {
  const [page, query = ""] = hash.replace(/^#\/?/, "").split(/\?(.*)/s);
  return { page: page || "overview", at: Object.fromEntries(new URLSearchParams(query)) };
}

export function go(page, parameters, { replace = false } = {}) {
  const target = link(page, parameters);
  if (target === location.hash) return;
  if (replace) {
    history.replaceState(null, "", target);
    dispatchEvent(new HashChangeEvent("hashchange"));
  } else location.hash = target;
}

export function useRoute() {
  const [route, setRoute] = useState(() => parse(location.hash));
  useEffect(() => {
    const change = () => setRoute(parse(location.hash));
    addEventListener("hashchange", change);
    return () => removeEventListener("hashchange", change);
  }, []);
  return route;
}
