// Decodes the responses that have records or jobs, with the same result as the generated code.
//
// Allocation is most of a reader's cost, and the generated code creates three buffers for each key, value and header.
// A program that keeps a record does not keep its response, unless the value is a large part of that.
import { BinaryReader } from "@bufbuild/protobuf/wire";
import type { Method } from "./call.js";
import * as api from "./generated/api.js";
import * as queue from "./generated/queue.js";
import { setEntry } from "./values.js";

const EMPTY = Buffer.alloc(0);
const MIN_SHARED_BYTES = 4096;
const MIN_SHARED_FRACTION = 1 / 32;
const MAX_LOOP_BYTES = 64; // up to here, a loop is faster than `Buffer.copy`

// The tags of Record and Job, which have the same field numbers.
const bytesTag = (field: number) => (field << 3) | 2;
const [OFFSET, TIMESTAMP, PARTITION, CONTINUED] = [1, 4, 6, 1122].map((field) => field << 3);
const [KEY, VALUE, STREAM, SUBJECT, REPLY_SUBJECT, HEADER] = [2, 3, 5, 7, 8, 9].map(bytesTag);
const [HEADER_NAME, HEADER_VALUE] = [1, 2].map(bytesTag);

type Fields = api.Record & Partial<queue.Job>;

class RecordReader extends BinaryReader {
  /** The strings of the previous record in their order, with their positions. Most records repeat them. */
  readonly #texts: { text: string; start: number; length: number }[] = [];
  #nextText = 0;

  constructor(private readonly data: Buffer) {
    super(data);
  }

  readInto(record: Fields): void {
    this.#nextText = 0;
    for (const end = this.#end(); this.pos < end;) {
      const tag = this.uint32();
      if (tag === OFFSET) record.offset = this.int64() as bigint;
      else if (tag === KEY) record.key = this.#buffer();
      else if (tag === VALUE) record.value = this.#buffer();
      else if (tag === TIMESTAMP) record.timestamp = this.int64() as bigint;
      else if (tag === SUBJECT) record.subject = this.#text();
      else if (tag === HEADER) this.#readHeader(record.headers);
      else if (tag === STREAM) record.stream = this.#text();
      else if (tag === PARTITION) record.partition = this.int32();
      else if (tag === REPLY_SUBJECT) record.replySubject = this.#text();
      else if (tag === CONTINUED) record.continued = this.bool();
      else this.skip(tag & 7);
    }
  }

  #readHeader(headers: Record<string, Buffer>): void {
    let name = "";
    let value: Buffer = EMPTY;
    for (const end = this.#end(); this.pos < end;) {
      const tag = this.uint32();
      if (tag === HEADER_NAME) name = this.#text();
      else if (tag === HEADER_VALUE) value = this.#buffer();
      else this.skip(tag & 7);
    }
    setEntry(headers, name, value);
  }

  /** Reads the length of a field, and returns where its content ends. */
  #end(): number {
    const end = this.uint32() + this.pos;
    if (end > this.len) throw new RangeError("a field is longer than its response");
    return end;
  }

  #buffer(): Buffer {
    const { data } = this;
    const end = this.#end();
    const start = this.pos;
    const length = end - start;
    this.pos = end;
    if (!length) return EMPTY;
    if (length >= MIN_SHARED_BYTES && length >= MIN_SHARED_FRACTION * data.length) return data.subarray(start, end);
    const copy = Buffer.allocUnsafe(length);
    if (length > MAX_LOOP_BYTES) data.copy(copy, 0, start, end);
    else for (let index = 0; index < length; index++) copy[index] = data[start + index];
    return copy;
  }

  #text(): string {
    const { data } = this;
    const end = this.#end();
    const start = this.pos;
    const length = end - start;
    this.pos = end;
    const place = this.#nextText++;
    const previous = this.#texts[place];
    if (previous?.length === length) {
      let equal = 0;
      while (equal < length && data[start + equal] === data[previous.start + equal]) equal++;
      if (equal === length) return previous.text;
    }
    return (this.#texts[place] = { text: data.toString("utf8", start, end), start, length }).text;
  }
}

/** Returns a method that decodes one repeated field itself, and leaves the other fields to the generated code. */
function decoding<In, Out, Item>(
  method: Method<In, Out>,
  field: number,
  listOf: (response: Out) => Item[],
  create: () => Item,
): Method<In, Out> {
  function responseDeserialize(data: Buffer): Out {
    const reader = new RecordReader(data);
    const items: Item[] = [];
    const others: Buffer[] = [];
    while (reader.pos < reader.len) {
      const start = reader.pos;
      const tag = reader.uint32();
      if (tag === bytesTag(field)) {
        const item = create();
        reader.readInto(item as Fields);
        items.push(item);
      } else {
        reader.skip(tag & 7);
        others.push(data.subarray(start, reader.pos));
      }
    }
    const response = method.responseDeserialize(Buffer.concat(others));
    const list = listOf(response);
    for (const item of items) list.push(item);
    return response;
  }
  return { ...method, responseDeserialize };
}

function emptyRecord(): api.Record {
  return {
    offset: 0n,
    key: EMPTY,
    value: EMPTY,
    timestamp: 0n,
    subject: "",
    replySubject: "",
    headers: {},
    continued: false,
  };
}

function emptyJob(): queue.Job {
  return {
    offset: 0n,
    key: EMPTY,
    value: EMPTY,
    timestamp: 0n,
    stream: "",
    partition: 0,
    subject: "",
    replySubject: "",
    headers: {},
  };
}

export const CONSUME = decoding(api.APIService.consume, 13, (response) => response.records, emptyRecord);
export const SUBSCRIBE = decoding(api.APIService.subscribeBatches, 13, (response) => response.records, emptyRecord);
export const WORK = decoding(queue.QueueService.work, 1, (response) => response.jobs, emptyJob);
