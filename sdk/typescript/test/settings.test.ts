import assert from "node:assert/strict";
import { chmodSync, mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { test } from "node:test";
import { type ClientOptions, resolveSettings } from "../src/settings.js";

type Variables = Record<string, string>;

function resolve(options: ClientOptions, variables: Variables = {}) {
  const entries = Object.entries(variables).map(([name, value]) => [`LIFTBRIDGE_CLIENT_${name}`, value]);
  return resolveSettings(options, Object.fromEntries(entries));
}

test("addresses come from the option, or else the variable, or else the default", () => {
  const addresses = (...args: Parameters<typeof resolve>) => resolve(...args).servers.map(({ text }) => text);
  assert.deepEqual(addresses({ servers: ["a:1, b:2,", "[::1]:3"] }, { SERVER: "c:4" }), ["a:1", "b:2", "[::1]:3"]);
  assert.deepEqual(addresses({}, { SERVER: " c:4,d:5 ", CONTEXT: "other" }), ["c:4", "d:5"]);
  assert.deepEqual(addresses({}, { SERVER: " " }), ["127.0.0.1:9292"]);
  assert.deepEqual(addresses({ ignoreEnvironment: true }, { SERVER: "c:4", TLS: "maybe" }), ["127.0.0.1:9292"]);
});

test("settings that can never work are refused, and the error has no token", () => {
  for (const servers of ["", "a", "a:0", "a:65536", ":1", "http://a:1", "a b:1", "::1"]) {
    assert.throws(() => resolve({ servers }), /is not of the form host:port/, servers);
  }
  const refused: [ClientOptions, Variables, RegExp][] = [
    [{}, { CONTEXT: "prod" }, /only the command line reads/],
    [{}, { TLS: "maybe" }, /set it to true or false/],
    [{}, { TLS_CA: join(__dirname, "missing") }, /TLS_CA: ENOENT/],
    [{ tls: { ca: "ca.pem" } }, {}, /ca is not the content of a PEM file/],
    [{ tls: { key: "-----BEGIN PRIVATE KEY-----" } }, {}, /needs its certificate/],
    [{ servers: "127.0.0.1:1,a:1", token: () => "hunter2" }, {}, /a:1 needs TLS/],
    [{ servers: "a:1", tls: false }, { TLS: "on", TOKEN: "hunter2" }, /needs TLS/],
    [{ token: "hunter2\u200b" }, {}, /printable ASCII/],
    [{}, { TOKEN: '"hunter2"' }, /TOKEN: the token begins with a quote/],
  ];
  for (const [options, variables, text] of refused) {
    assert.throws(
      () => resolve(options, variables),
      (error: Error) => text.test(error.message) && !error.message.includes("hunter2"),
    );
  }
});

test("a token comes from the option, or else the variable, or else a private file that may change", async (t) => {
  const directory = mkdtempSync(join(tmpdir(), "token"));
  t.after(() => rmSync(directory, { recursive: true }));
  const TOKEN_FILE = join(directory, "token");
  writeFileSync(TOKEN_FILE, "\ufeff\nfirst\r\n# a comment\n", { mode: 0o600 });
  const servers = "LocalHost:1,127.1.2.3:1,[::1]:1";
  assert.equal(await resolve({ servers, token: async () => "a\n" }, { TOKEN: "b", TOKEN_FILE }).token?.(), "a");
  assert.equal(await resolve({ servers: "a:1" }, { TLS: "Yes", TOKEN: "b\n", TOKEN_FILE }).token?.(), "b");
  const { token } = resolve({}, { TOKEN_FILE });
  assert.equal(await token?.(), "first");
  writeFileSync(TOKEN_FILE, "second\n");
  assert.equal(await token?.(), "second");
  chmodSync(TOKEN_FILE, 0o604);
  assert.throws(() => resolve({}, { TOKEN_FILE }), /chmod 600/);
});

test("the error of a token function is not quoted", async () => {
  const { token } = resolve({ token: () => JSON.parse("hunter2") });
  await assert.rejects(async () => token?.(), { message: "the function `token` has failed" });
});
