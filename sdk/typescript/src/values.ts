// Converts keys, values and headers to what the stubs encode.

/** A string is encoded as UTF-8. */
export type Bytes = string | Uint8Array;

/** Returns a copy, so that the caller may reuse its buffer. */
export function toBuffer(bytes: Bytes): Buffer {
  if (typeof bytes === "string" || bytes instanceof Uint8Array) return Buffer.from(bytes);
  throw new TypeError(`a key, value or header must be a string or a Uint8Array, not ${typeof bytes}`);
}

export function toHeaders(headers: Record<string, Bytes> = {}): Record<string, Buffer> {
  return Object.fromEntries(Object.entries(headers).map(([name, value]) => [name, toBuffer(value)]));
}
