// Formatting of numbers, sizes and times. Unknown values are shown as a dash.
const WHOLE = new Intl.NumberFormat("en");
const SHORT = new Intl.NumberFormat("en", { notation: "compact", maximumFractionDigits: 1 });
const UNITS = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];

export const DASH = "–";

export function whole(value) {
  return value == null ? DASH : WHOLE.format(value);
}

// Format a number in about five characters at most.
export function short(value) {
  return value == null ? DASH : value < 10000 ? WHOLE.format(Math.round(value)) : SHORT.format(value);
}

// Format the number of messages in a stream, a partition or a total, which may be only an upper bound.
export function messageCount({ messages, messages_exact }) {
  return messages && !messages_exact ? `≤ ${short(messages)}` : short(messages);
}

export function rate(value) {
  if (value == null) return DASH;
  if (value === 0) return "0";
  if (value < 0.1) return "< 0.1";
  return value < 10 ? value.toFixed(1) : short(value);
}

export function bytes(value) {
  if (value == null) return DASH;
  let power = 0;
  let number = value;
  while (number >= 1024 && power < UNITS.length - 1) {
    number /= 1024;
    power++;
  }
  return `${power && number < 10 ? number.toFixed(1) : Math.round(number)} ${UNITS[power]}`;
}

export function plural(count, word, many = `${word}s`) {
  return `${whole(count)} ${count === 1 ? word : many}`;
}

export function sentence(text) {
  const first = text.charAt(0).toUpperCase() + text.slice(1);
  return /[.!?]$/.test(first) ? first : `${first}.`;
}

// Format a duration in its largest whole unit, such as "3 minutes".
export function duration(milliseconds) {
  const seconds = Math.max(0, Math.round(milliseconds / 1000));
  for (const [length, word] of [[86400, "day"], [3600, "hour"], [60, "minute"]]) {
    if (seconds >= length) return plural(Math.floor(seconds / length), word);
  }
  return plural(seconds, "second");
}

export function ago(time, now = Date.now()) {
  if (!time) return DASH;
  const past = now - time;
  if (past < 2000) return "now";
  const seconds = Math.round(past / 1000);
  if (seconds < 60) return `${seconds} s ago`;
  if (seconds < 3600) return `${Math.floor(seconds / 60)} min ago`;
  if (seconds < 86400) return `${Math.floor(seconds / 3600)} h ago`;
  return `${plural(Math.floor(seconds / 86400), "day")} ago`;
}

const two = (number) => String(number).padStart(2, "0");

export function clock(time, { fraction = false } = {}) {
  const date = new Date(time);
  const text = `${two(date.getHours())}:${two(date.getMinutes())}:${two(date.getSeconds())}`;
  return fraction ? `${text}.${String(date.getMilliseconds()).padStart(3, "0")}` : text;
}

export function day(time) {
  const date = new Date(time);
  return `${date.getFullYear()}-${two(date.getMonth() + 1)}-${two(date.getDate())}`;
}

// Format a local time, including the date unless it is today.
export function moment(time, options) {
  if (!time) return DASH;
  const text = clock(time, options);
  return day(time) === day(Date.now()) ? text : `${day(time)} ${text}`;
}

// The range of a datetime-local input. It lies within the range of message timestamps.
export const TIME_INPUT = { type: "datetime-local", step: "1", min: "1970-01-02T00:00", max: "2261-12-30T00:00" };

// Convert the value of a datetime-local input to ISO 8601, or to "" if it is not a time. `Date` alone would accept "5".
export function typedTime(text) {
  const time = /^\d{4}-\d\d-\d\dT/.test(text) ? new Date(text) : NaN;
  return Number.isNaN(Number(time)) ? "" : time.toISOString();
}

export function exact(time) {
  return time ? new Date(time).toISOString() : "";
}
