// The places in a log at which a reader starts or stops.
import { inspect, types } from "node:util";
import * as api from "./generated/api.js";

/** A `timestamp` counts nanoseconds since the epoch, as that of a record does. */
export type Time = Date | { timestamp: bigint };
/** The oldest message, the end of the log, an offset, or the first message that is not older than a time. */
export type Start = "earliest" | "new" | bigint | number | Time;
/** What is the newest message now, an offset, or the last message that is not newer than a time. All are inclusive. */
export type Stop = "latest" | bigint | number | Time;

/** Returns the offset or the timestamp of a position, or neither for one of `words`. Throws for anything else. */
export function parsePosition(
  what: string,
  position: Start | Stop,
  ...words: string[]
): { offset?: bigint; timestamp?: bigint } {
  if (typeof position === "string" && words.includes(position)) return {};
  if (typeof position === "bigint" || Number.isInteger(position)) return { offset: BigInt(position as number) };
  const isDate = types.isDate(position) && !Number.isNaN(position.getTime());
  const timestamp = isDate ? BigInt(position.getTime()) * 1_000_000n : Object(position).timestamp;
  if (typeof timestamp === "bigint" && BigInt.asIntN(64, timestamp) === timestamp) return { timestamp };
  const choices = words.map((word) => `"${word}"`).join(", ");
  throw new TypeError(`${what} must be ${choices}, an offset or a time before 2262, not ${inspect(position)}`);
}

export function parseStart(start: Start): api.GroupStart {
  const { EARLIEST, NEW_ONLY, OFFSET, TIMESTAMP } = api.StartPosition;
  const { offset, timestamp } = parsePosition("start", start, "earliest", "new");
  if (offset !== undefined) return api.GroupStart.create({ position: OFFSET, offset });
  if (timestamp !== undefined) return api.GroupStart.create({ position: TIMESTAMP, timestamp });
  return api.GroupStart.create({ position: start === "new" ? NEW_ONLY : EARLIEST });
}
