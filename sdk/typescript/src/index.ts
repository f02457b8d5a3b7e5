// The public API.
export { Client } from "./client.js";
export { type ErrorClass, hasReason, LiftbridgeError, type Reason } from "./errors.js";
export * as api from "./generated/api.js";
export type { Record as StoredRecord } from "./generated/api.js";
export * as queue from "./generated/queue.js";
export type { Batch, ConsumeOptions } from "./member.js";
export type { Ack, Message, Producer, ProducerOptions, Result } from "./producer.js";
export type { SubscribedRecord, SubscribeOptions } from "./subscription.js";
export type { ClientOptions } from "./transport.js";
export type { Bytes } from "./values.js";
export type { Job } from "./worker-partition.js";
export { RejectJobError, type WorkOptions } from "./worker.js";
