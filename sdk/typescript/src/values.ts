// Checks the program's arguments, and converts keys, values and headers to what the stubs encode.
import { inspect, types } from "node:util";

/** A string is encoded as UTF-8. */
export type Bytes = string | Uint8Array;

/** Returns a copy, so that the caller may reuse its buffer. */
export function toBuffer(bytes: Bytes, what: string): Buffer {
  // `instanceof` would refuse the arrays of another realm, such as Jest's.
  if (typeof bytes === "string" || types.isUint8Array(bytes)) return Buffer.from(bytes);
  throw new TypeError(`${what} must be a string or a Uint8Array, not ${bytes === null ? "null" : typeof bytes}`);
}

/** Merges sets of headers. If several have a name, the last one counts. */
export function toHeaders(...sets: (Record<string, Bytes> | null | undefined)[]): Record<string, Buffer> {
  const converted = {};
  for (const headers of sets) {
    if (!headers) continue;
    if (Symbol.iterator in headers) throw new TypeError("headers must be a plain object; use Object.fromEntries");
    for (const name of Object.keys(headers)) setEntry(converted, name, toBuffer(headers[name], "a header"));
  }
  return converted;
}

/** Adds an entry to a map. Assigning to `__proto__` would replace the map's prototype instead. The stubs use this too. */
export function setEntry<T>(map: Record<string, T>, key: string | number, value: T): void {
  if (key !== "__proto__") map[key] = value;
  else Object.defineProperty(map, key, { value, enumerable: true, writable: true, configurable: true });
}

/** Throws unless a name is a string that is not empty and can be encoded as UTF-8. */
export function checkName(what: string, name: string): void {
  if (typeof name !== "string" || !name || /\p{Surrogate}/u.test(name)) {
    throw new TypeError(`${what} must be a name, not ${inspect(name)}`);
  }
}

/** Throws unless an option is absent or an integer that the protocol can carry. */
export function checkInteger(what: string, value: number | undefined, min = 0): void {
  if (value == null || (Number.isInteger(value) && value >= min && value < 2 ** 31)) return;
  throw new RangeError(`${what} must be an integer from ${min} to ${2 ** 31 - 1}, not ${inspect(value)}`);
}
