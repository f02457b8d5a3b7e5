// The public API.
export { Client } from "./client.js";
export { DEFAULTS } from "./defaults.js";
export { type ErrorClass, hasReason, KeyConflictError, LiftbridgeError, type Reason } from "./errors.js";
export * as api from "./generated/api.js";
export type { Record as StoredRecord } from "./generated/api.js";
export * as queue from "./generated/queue.js";
export type { Delivery, Hooks, PublishedEvent } from "./hooks.js";
export type { AppendedValue, AppendOptions, History, HistoryOptions } from "./keyed.js";
export type { Batch, ConsumeOptions, RunningMember } from "./member.js";
export type { Start, Stop, Time } from "./positions.js";
export type { Ack, Message, Producer, ProducerOptions, Result } from "./producer.js";
export type { ClientOptions } from "./settings.js";
export type { StreamSettings } from "./stream-settings.js";
export type { SubscribedRecord, SubscribeOptions } from "./subscription.js";
export { startTestServer, type TestServer } from "./test-server.js";
export type { Bytes } from "./values.js";
export type { Job } from "./worker-partition.js";
export { RejectJobError, type WorkOptions } from "./worker.js";
