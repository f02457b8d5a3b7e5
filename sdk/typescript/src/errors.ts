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
  /** Whether a message that has failed may be stored nevertheless, whatever the reason. */
  readonly outcomeUnknown: boolean;

  constructor(
    reason: Reason,
    message: string,
    options: { cause?: unknown; errorClass?: ErrorClass; outcomeUnknown?: boolean } = {},
  ) {
    super(message, options);
    this.reason = reason;
    this.errorClass = options.errorClass ?? classes[reason] ?? "permanent";
    this.outcomeUnknown = options.outcomeUnknown ?? (reason === "OUTCOME_UNKNOWN" || reason === "PRODUCER_FORGOTTEN");
  }
}

/** The newest message of the key is not the one that `after` names, so nothing was appended. */
export class KeyConflictError extends LiftbridgeError {
  /** `newestOffset` is the value of `after` that would have held, which is null if the key has no messages. */
  constructor(
    message: string,
    readonly newestOffset: bigint | null,
  ) {
    super("KEY_CONFLICT", message);
  }
}

/** Returns a copy of an error which says that the message may be stored. */
export function inDoubt(error: unknown): LiftbridgeError {
  if (!(error instanceof LiftbridgeError)) {
    return new LiftbridgeError("OUTCOME_UNKNOWN", `${error}; the message may be stored`, { cause: error });
  }
  if (error.outcomeUnknown) return error;
  const { reason, message, errorClass } = error;
  return new LiftbridgeError(reason, `${message}; the message may be stored`, { errorClass, outcomeUnknown: true });
}

/**
 * Returns whether an error has one of the reasons, such as `STREAM_NOT_FOUND`. `OUTCOME_UNKNOWN` matches every failed
 * message that may be stored.
 */
export function hasReason(error: unknown, ...reasons: Reason[]): boolean {
  if (!(error instanceof LiftbridgeError)) return false;
  return reasons.includes(error.reason) || (error.outcomeUnknown && reasons.includes("OUTCOME_UNKNOWN"));
}

export function fromStatus({ code, details, metadata }: StatusObject): LiftbridgeError {
  const name = status[code] ?? "UNKNOWN";
  const reason = metadata.get("liftbridge-reason").at(0)?.toString();
  const message = details.replace(/\s*Resolution note:\s*$/, ""); // grpc-js appends this even without a note
  // Without a reason, the error comes from the network or a proxy, whose codes say nothing about the request.
  if (!reason) return new LiftbridgeError(name, message, { errorClass: "reconnect" });
  if (reason === "KEY_CONFLICT") {
    const newest = /^\d+$/.exec(`${metadata.get("liftbridge-newest-offset")}`);
    return new KeyConflictError(message, newest && BigInt(newest[0]));
  }
  return new LiftbridgeError(reason, message, { errorClass: classes[reason] ?? classes[name] });
}

export function fromRefusal({ code, message, reasonCode }: PublishAsyncError): LiftbridgeError {
  const name = PublishAsyncError_Code[code] ?? "UNKNOWN";
  return new LiftbridgeError(reasonCode || name, message, { errorClass: classes[reasonCode] ?? classes[name] });
}
