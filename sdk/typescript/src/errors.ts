// Errors with a reason and its class. No code branches on the text of an error.
import { status, type StatusObject } from "@grpc/grpc-js";
import { type PublishAsyncError, PublishAsyncError_Code } from "./generated/api.js";
import { errorClasses } from "./reasons.js";

/** A reason of docs/reference/errors.md. A newer server may send others. */
export type Reason = keyof typeof errorClasses | (string & {});
export type ErrorClass = "permanent" | "wait" | "reconnect";

const classes: Partial<Record<string, ErrorClass>> = errorClasses;

export class LiftbridgeError extends Error {
  override readonly name = "LiftbridgeError";
  readonly reason: Reason;
  readonly errorClass: ErrorClass;

  constructor(reason: Reason, message: string, options: ErrorOptions & { errorClass?: ErrorClass } = {}) {
    super(message, options);
    this.reason = reason;
    this.errorClass = options.errorClass ?? classes[reason] ?? "permanent";
  }
}

/** Returns whether an error has one of the reasons, such as `STREAM_NOT_FOUND`. */
export function hasReason(error: unknown, ...reasons: Reason[]): boolean {
  return error instanceof LiftbridgeError && reasons.includes(error.reason);
}

export function fromStatus({ code, details, metadata }: StatusObject): LiftbridgeError {
  const name = status[code] ?? "UNKNOWN";
  const reason = metadata.get("liftbridge-reason").at(0)?.toString();
  // Without a reason, the error comes from the network or a proxy, whose codes say nothing about the request.
  if (!reason) return new LiftbridgeError(name, details, { errorClass: "reconnect" });
  return new LiftbridgeError(reason, details, { errorClass: classes[reason] ?? classes[name] });
}

export function fromRefusal({ code, message, reasonCode }: PublishAsyncError): LiftbridgeError {
  const name = PublishAsyncError_Code[code] ?? "UNKNOWN";
  return new LiftbridgeError(reasonCode || name, message, { errorClass: classes[reasonCode] ?? classes[name] });
}
