// Resolves a client's addresses and credentials from its options and the variables LIFTBRIDGE_CLIENT_*, which mean
// what they mean to the command line. Settings that can never work are refused here, and no error contains a token.
import { readFileSync, statSync } from "node:fs";
import { BlockList, isIP, isIPv6 } from "node:net";
import { homedir } from "node:os";
import { checkServerIdentity } from "node:tls";
import { type ChannelCredentials, credentials } from "@grpc/grpc-js";
import { DEFAULTS } from "./defaults.js";
import type { Hooks } from "./hooks.js";
import type { Log } from "./retries.js";

const PREFIX = "LIFTBRIDGE_CLIENT_";

const LOOPBACK = new BlockList();
LOOPBACK.addSubnet("127.0.0.0", 8);
LOOPBACK.addAddress("::1", "ipv6");

type Text = string | Buffer;

export interface ClientOptions {
  /**
   * Addresses as `HOST:PORT`, which are tried in this order. A string can list several, with commas between them.
   * The default is `LIFTBRIDGE_CLIENT_SERVER`, or else `127.0.0.1:9292`.
   */
  servers?: string | string[];
  /**
   * Turns TLS on or off, and replaces the variables `LIFTBRIDGE_CLIENT_TLS*`. The values are PEM, not file names.
   * Without `ca`, Node's authorities are trusted. Without `key`, `cert` has to contain the key.
   */
  tls?: boolean | { ca?: Text; cert?: Text; key?: Text };
  /**
   * A token or the content of its file, or a function that is asked for one before each call. It needs TLS unless all
   * servers are on loopback. The default is `LIFTBRIDGE_CLIENT_TOKEN`, or else `LIFTBRIDGE_CLIENT_TOKEN_FILE`.
   */
  token?: Text | (() => Text | Promise<Text>);
  /** Ignores the variables `LIFTBRIDGE_CLIENT_*`, for example because they describe another cluster. */
  ignoreEnvironment?: boolean;
  /** Gets warnings, such as the causes of retries. They go to `console.warn` by default. */
  log?: Log;
  /** Functions for metrics and trace context. */
  hooks?: Hooks;
}

interface Address {
  host: string;
  /** `HOST:PORT`, with an IPv6 address in brackets. */
  text: string;
  isLoopback: boolean;
}

export interface Server extends Address {
  credentials: ChannelCredentials;
}

export interface Settings {
  servers: Server[];
  token: (() => string | Promise<string>) | undefined;
}

/** Returns a variable by the end of its name, or undefined if it is empty. */
type Variables = (name: string) => string | undefined;

export function resolveSettings(options: ClientOptions, environment = process.env): Settings {
  const variable: Variables = (name) => (!options.ignoreEnvironment && environment[PREFIX + name]?.trim()) || undefined;
  const addresses = resolveAddresses([options.servers ?? []].flat(), variable);
  const tls = options.tls ?? tlsFromVariables(variable);
  const token = resolveToken(options.token, variable);
  const remote = addresses.find((address) => !address.isLoopback);
  if (token && !tls && remote) {
    throw new TypeError(`a token for ${remote.text} needs TLS to stay secret; set the option tls or ${PREFIX}TLS`);
  }
  const servers = addresses.map((address) => ({ ...address, credentials: credentialsFor(address.host, tls) }));
  return { servers, token };
}

function resolveAddresses(given: string[], variable: Variables): Address[] {
  if (given.length) return explained("servers", () => parseAddresses(given.join(",")));
  if (!variable("SERVER") && variable("CONTEXT")) {
    throw new TypeError(`only the command line reads ${PREFIX}CONTEXT; set the option servers or ${PREFIX}SERVER`);
  }
  return explained(`${PREFIX}SERVER`, () => parseAddresses(variable("SERVER") ?? DEFAULTS.server));
}

function parseAddresses(list: string): Address[] {
  const items = list.split(",").flatMap((item) => item.trim() || []);
  return (items.length ? items : [list]).map((item) => {
    const [, host = "", port] = /^\[?([^\s/[\]]+)\]?:(\d+)$/.exec(item) ?? [];
    if (!(Number(port) > 0 && Number(port) < 65536) || (host.includes(":") && !isIPv6(host))) {
      throw new Error(`the address "${item}" is not of the form host:port, such as ${DEFAULTS.server}`);
    }
    const isLoopback = isIP(host) ? LOOPBACK.check(host, isIPv6(host) ? "ipv6" : "ipv4") : /^localhost$/i.test(host);
    return { host, text: `${isIPv6(host) ? `[${host}]` : host}:${Number(port)}`, isLoopback };
  });
}

function tlsFromVariables(variable: Variables): ClientOptions["tls"] {
  const choice = variable("TLS");
  if (choice && /^(0|false|no|off)$/i.test(choice)) return false;
  if (choice && !/^(1|true|yes|on)$/i.test(choice)) {
    throw new TypeError(`${PREFIX}TLS is "${choice}"; set it to true or false`);
  }
  const [ca, cert, key] = ["TLS_CA", "TLS_CERT", "TLS_KEY"].map((name) => {
    const path = variable(name);
    return path ? explained(PREFIX + name, () => readFileSync(expandHome(path))) : undefined;
  });
  return choice || ca || cert || key ? { ca, cert, key } : false;
}

function credentialsFor(host: string, tls: ClientOptions["tls"]): ChannelCredentials {
  if (!tls) return credentials.createInsecure();
  const { ca, cert, key } = tls === true ? {} : tls;
  return explained(`the option tls or ${PREFIX}TLS_*`, () => {
    // Node accepts any text as `ca`, and then trusts no server.
    for (const [name, pem] of Object.entries({ ca, cert, key })) {
      if (pem && !String(pem).includes("-----BEGIN")) throw new Error(`${name} is not the content of a PEM file`);
    }
    if (key && !cert) throw new Error("a key needs its certificate");
    if (cert && !String(key || cert).includes("PRIVATE KEY-----")) throw new Error("a certificate needs its key");
    const [authority, privateKey, chain] = [ca, key || cert, cert].map((pem) => (pem ? Buffer.from(pem) : null));
    return credentials.createSsl(authority, privateKey, chain, {
      // For an IP address, the name of the handshake is a placeholder (see connection.ts).
      checkServerIdentity: (_name, certificate) => checkServerIdentity(host, certificate),
    });
  });
}

function resolveToken(given: ClientOptions["token"], variable: Variables): Settings["token"] {
  if (typeof given === "function") {
    const failed = (cause: unknown) => {
      throw new Error("the function `token` has failed", { cause }); // the cause's text could contain the token
    };
    return async () => tokenIn(await Promise.resolve().then(given).catch(failed));
  }
  const fixed = given ?? variable("TOKEN");
  if (fixed !== undefined) {
    const token = explained(fixed === given ? "token" : `${PREFIX}TOKEN`, () => tokenIn(fixed));
    return () => token;
  }
  const file = variable("TOKEN_FILE");
  if (!file) return undefined;
  const path = expandHome(file);
  const read = () => tokenIn(readFileSync(path));
  explained(`${PREFIX}TOKEN_FILE`, () => {
    if (process.platform !== "win32" && statSync(path).mode & 0o007) {
      throw new Error(`every user of this machine can access ${path}; \`chmod 600 ${path}\` keeps it private`);
    }
    read();
  });
  return read;
}

/** Returns the token on the first line that is not blank. `trim` also removes a byte order mark. */
function tokenIn(text: Text): string {
  const token = (text ?? "").toString().trim().split("\n", 1)[0].trim();
  if (!/^[ -~]{1,1024}$/.test(token)) throw new Error("a token has 1 to 1024 printable ASCII characters");
  if (/^["'`]/.test(token)) throw new Error("the token begins with a quote; remove it");
  return token;
}

function expandHome(path: string): string {
  return path.startsWith("~/") ? homedir() + path.slice(1) : path;
}

/** Adds the name of a setting to the error of resolving it. */
function explained<T>(setting: string, resolve: () => T): T {
  try {
    return resolve();
  } catch (cause) {
    throw new TypeError(`${setting}: ${(cause as Error).message}`, { cause });
  }
}
