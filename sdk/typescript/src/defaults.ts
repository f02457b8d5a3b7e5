/** What applies where a program sets no option. The libraries for the other languages have the same defaults. */
export const DEFAULTS = Object.freeze({
  server: "127.0.0.1:9292",
  callTimeoutMs: 60_000,
  producer: Object.freeze({ compression: false, spread: false, bufferBytes: 32 << 20, deliveryTimeoutMs: 120_000 }),
  subscription: Object.freeze({ start: "earliest" }),
  member: Object.freeze({ start: "earliest", timeoutMs: 60_000, concurrency: 1 }),
  worker: Object.freeze({ concurrency: 1 }),
});
