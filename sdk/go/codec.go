// This file encodes and decodes batches in place, because generated code allocates several objects for each message.
// The field numbers are those of api.proto. Decoding accepts any input, and skips fields that it does not know.

package liftbridge

import (
	"bytes"
	"context"
	"sync"
	"time"
	"unicode/utf8"
	"unsafe"

	"google.golang.org/grpc/mem"
	wire "google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"liftbridge.invalid/sdk/pb"
)

// A Header is a name with a value. If a message repeats a name, the last value counts.
type Header struct {
	Key   string
	Value []byte
}

// Headers are the headers of a message, in no particular order.
type Headers []Header

// Get returns the value of a header, or nil if there is none.
func (h Headers) Get(key string) []byte {
	for i := len(h) - 1; i >= 0; i-- {
		if h[i].Key == key {
			return h[i].Value
		}
	}
	return nil
}

func headersOf[Value string | []byte](values map[string]Value) (headers Headers) {
	for key, value := range values {
		headers = append(headers, Header{key, []byte(value)})
	}
	return headers
}

// A Message is what a producer sends. Its key chooses the partition. A nil key or value is the same as an empty one.
type Message struct {
	Key, Value []byte
	Headers    Headers
}

// A Record is a stored message. A copy stays valid, but it keeps the memory of its whole batch alive.
type Record struct {
	Offset       int64
	Key, Value   []byte
	Headers      Headers
	Subject      string
	ReplySubject string
	timestamp    int64
}

// Time returns when the server has received the message.
func (r *Record) Time() time.Time { return time.Unix(0, r.timestamp) }

// A Batch has records of one partition, in order. Only the slice Records is reused when the handler has returned; keys,
// values and headers stay valid.
type Batch struct {
	Stream    string
	Partition int32
	Records   []Record
	ctx       context.Context
	commit    func(offset int64) error
}

// codec passes on what is already encoded, receives a *[]byte without decoding it, and leaves the rest to protobuf.
type codec struct{}

func (codec) Name() string { return "proto" }

func (codec) Marshal(v any) (mem.BufferSlice, error) {
	if encoded, ok := v.(mem.BufferSlice); ok {
		return encoded, nil // gRPC frees it
	}
	encoded, err := proto.Marshal(v.(proto.Message))
	return mem.BufferSlice{mem.SliceBuffer(encoded)}, err
}

func (codec) Unmarshal(data mem.BufferSlice, v any) error {
	pieces := make([][]byte, len(data))
	for i, piece := range data {
		pieces[i] = piece.ReadOnlyData()
	}
	encoded := bytes.Join(pieces, nil) // unlike Materialize, this does not clear the memory first
	if raw, ok := v.(*[]byte); ok {
		*raw = encoded
		return nil
	}
	return proto.Unmarshal(encoded, v.(proto.Message))
}

// requestBuffers is a mem.BufferPool. Unlike that of gRPC, it does not clear its buffers, which are only appended to.
var requestBuffers = &bufferPool{}

type bufferPool struct{ free sync.Pool }

func (p *bufferPool) Get(length int) *[]byte {
	if buffer, ok := p.free.Get().(*[]byte); ok && cap(*buffer) >= length {
		*buffer = (*buffer)[:length]
		return buffer
	}
	buffer := make([]byte, length)
	return &buffer
}

func (p *bufferPool) Put(buffer *[]byte) {
	if cap(*buffer) <= 2*maxRequestBytes {
		p.free.Put(buffer)
	}
}

// bytesTag returns the tag of a length-delimited field whose number is below 16.
func bytesTag(number byte) byte { return number<<3 | byte(wire.BytesType) }

func fieldSize(length int) int { return 1 + wire.SizeBytes(length) }

func appendPrefix(b []byte, number byte, length int) []byte {
	if length < 0x80 {
		return append(b, bytesTag(number), byte(length))
	}
	return wire.AppendVarint(append(b, bytesTag(number)), uint64(length))
}

func (h *Header) size() int { return fieldSize(len(h.Key)) + fieldSize(len(h.Value)) }

func (h Headers) size() (size int) {
	for i := range h {
		size += fieldSize(h[i].size())
	}
	return size
}

// check refuses names with which the server could not decode the whole request.
func (h Headers) check() error {
	for i := range h {
		if !utf8.ValidString(h[i].Key) {
			return newError(ReasonBadRequest, "the name of a header is not UTF-8")
		}
	}
	return nil
}

// size returns the length of the message as a BatchMessage.
func (m *Message) size() (size int) {
	if len(m.Key) > 0 {
		size += fieldSize(len(m.Key))
	}
	if len(m.Value) > 0 {
		size += fieldSize(len(m.Value))
	}
	return size + m.Headers.size()
}

// appendMessage appends an entry of PublishBatchRequest.messages.
func appendMessage(b []byte, m *Message, size int) []byte {
	b = appendPrefix(b, 10, size)
	if len(m.Key) > 0 {
		b = append(appendPrefix(b, 1, len(m.Key)), m.Key...)
	}
	if len(m.Value) > 0 {
		b = append(appendPrefix(b, 2, len(m.Value)), m.Value...)
	}
	return appendHeaders(b, m.Headers)
}

func appendHeaders(b []byte, headers Headers) []byte {
	for i := range headers {
		header := &headers[i]
		b = appendPrefix(b, 5, header.size())
		b = append(appendPrefix(b, 1, len(header.Key)), header.Key...)
		b = append(appendPrefix(b, 2, len(header.Value)), header.Value...)
	}
	return b
}

// A field is the last one that next has read. Its tag is the number times 8, plus the wire type.
type field struct {
	tag     uint64
	integer uint64
	content []byte
}

const varintField, bytesField = uint64(wire.VarintType), uint64(wire.BytesType)

// next reads the field at the start of b, which is not empty, and returns its length, or -1 if it is malformed.
func (f *field) next(b []byte) int {
	n := 1
	if f.tag = uint64(b[0]); f.tag >= 0x80 {
		if f.tag, n = wire.ConsumeVarint(b); n < 0 {
			return -1
		}
	}
	if kind := f.tag & 7; kind != varintField && kind != bytesField {
		_, _, n = wire.ConsumeField(b)
		return max(n, -1)
	}
	if n < len(b) && b[n] < 0x80 {
		f.integer = uint64(b[n])
		n++
	} else if integer, length := wire.ConsumeVarint(b[n:]); length > 0 {
		f.integer = integer
		n += length
	} else {
		return -1
	}
	if f.tag&7 == varintField {
		return n
	}
	if f.integer > uint64(len(b)-n) {
		return -1
	}
	end := n + int(f.integer)
	f.content = b[n:end:end] // an append by the program must not overwrite the next field
	return end
}

// text is safe because a response is never reused, and the program gets no slice that overlaps a string.
func (f *field) text() string { return unsafe.String(unsafe.SliceData(f.content), len(f.content)) }

var errMalformed error = newError(ReasonInternal, "the response is malformed")

// A delivery is a ConsumeResponse, or a RecordBatch, which has its offset in place of the id.
type delivery struct {
	Batch
	id                uint64
	kind              pb.ConsumeResponse_Kind
	gapFirst, gapNext int64
	since, until      int64 // of an uncovered period
	cause             string
	version           uint64
}

// decode reuses the slice of records. These refer to b and to one new slice of headers, so a program may keep copies.
func (d *delivery) decode(b []byte) error {
	clear(d.Records)
	*d = delivery{Batch: Batch{Records: d.Records[:0]}}
	var headers Headers
	var f field
	for len(b) > 0 {
		n := f.next(b)
		if n < 0 {
			return errMalformed
		}
		switch f.tag {
		case 1<<3 | varintField:
			d.id = f.integer
		case 2<<3 | varintField:
			d.kind = pb.ConsumeResponse_Kind(f.integer)
		case 3<<3 | bytesField:
			d.Stream = string(f.content)
		case 4<<3 | varintField:
			d.Partition = int32(f.integer)
		case 5<<3 | varintField:
			d.gapFirst = int64(f.integer)
		case 6<<3 | varintField:
			d.gapNext = int64(f.integer)
		case 7<<3 | varintField:
			d.since = int64(f.integer)
		case 8<<3 | varintField:
			d.until = int64(f.integer)
		case 9<<3 | bytesField:
			d.cause = string(f.content)
		case 11<<3 | varintField:
			d.version = f.integer
		case 13<<3 | bytesField:
			d.Records = append(d.Records, Record{})
			if !d.Records[len(d.Records)-1].decode(f.content, &headers, len(b)/n) {
				return errMalformed
			}
		}
		b = b[n:]
	}
	return nil
}

// decodeWork returns a WorkResponse without its jobs, and those as records, which have the same field numbers.
func decodeWork(b []byte) (*pb.WorkResponse, []Record, error) {
	var others []byte
	var jobs []Record
	var headers Headers
	var f field
	for len(b) > 0 {
		n := f.next(b)
		if n < 0 {
			return nil, nil, errMalformed
		} else if f.tag != 1<<3|bytesField {
			others = append(others, b[:n]...)
		} else {
			if jobs == nil {
				jobs = make([]Record, 0, min(len(b)/n, maxCredit))
			}
			if jobs = append(jobs, Record{}); !jobs[len(jobs)-1].decode(f.content, &headers, len(b)/n) {
				return nil, nil, errMalformed
			}
		}
		b = b[n:]
	}
	response := new(pb.WorkResponse)
	if proto.Unmarshal(others, response) != nil {
		return nil, nil, errMalformed
	}
	return response, jobs, nil
}

// decode takes its headers from the free end of a shared slice. If that is full, it allocates one for the estimated
// number of remaining records.
func (r *Record) decode(b []byte, free *Headers, remaining int) bool {
	headers := *free
	var f field
	for len(b) > 0 {
		n := f.next(b)
		if n < 0 {
			return false
		}
		switch f.tag {
		case 1<<3 | varintField:
			r.Offset = int64(f.integer)
		case 2<<3 | bytesField:
			r.Key = f.content
		case 3<<3 | bytesField:
			r.Value = f.content
		case 4<<3 | varintField:
			r.timestamp = int64(f.integer)
		case 7<<3 | bytesField:
			r.Subject = f.text()
		case 8<<3 | bytesField:
			r.ReplySubject = f.text()
		case 9<<3 | bytesField:
			if len(headers) == cap(headers) {
				headers = append(make(Headers, 0, 2*len(headers)+min(remaining, 4096)), headers...)
			}
			headers = append(headers, Header{})
			if !headers[len(headers)-1].decode(f.content) {
				return false
			}
		}
		b = b[n:]
	}
	if count := len(headers); count > 0 {
		r.Headers, *free = headers[:count:count], headers[count:]
	}
	return true
}

func (h *Header) decode(b []byte) bool {
	var f field
	for len(b) > 0 {
		n := f.next(b)
		if n < 0 {
			return false
		}
		switch f.tag {
		case 1<<3 | bytesField:
			h.Key = f.text()
		case 2<<3 | bytesField:
			h.Value = f.content
		}
		b = b[n:]
	}
	return true
}
