package liftbridge

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"testing"

	wire "google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"liftbridge.invalid/sdk/pb"
)

type generator struct{ *rand.Rand }

func seeded(seed uint64) generator { return generator{rand.New(rand.NewPCG(seed, 0))} }

// bytes prefers the lengths at which a varint grows.
func (g generator) bytes() []byte {
	lengths := []int{0, 0, 1, g.IntN(300), g.IntN(300), 120 + g.IntN(10), 127, 128, 16375 + g.IntN(12)}
	b := make([]byte, lengths[g.IntN(len(lengths))])
	for i := range min(len(b), 300) {
		b[i] = byte(g.Uint32())
	}
	return b
}

func (g generator) text() string { return string(bytes.ToValidUTF8(g.bytes(), []byte("é"))) }

func (g generator) integer() int64 { return int64(g.Uint64()) >> g.IntN(64) }

func (g generator) headers() (headers Headers) {
	for range g.IntN(4) {
		headers = append(headers, Header{g.text(), g.bytes()})
	}
	return headers
}

func (g generator) records() (records []*pb.Record) {
	for range g.IntN(20) {
		records = append(records, &pb.Record{Offset: g.integer(), Key: g.bytes(), Value: g.bytes(), Timestamp: g.integer(),
			Subject: g.text(), ReplySubject: g.text(), Headers: asMap(g.headers()), Continued: g.IntN(2) == 0})
	}
	return records
}

func (g generator) response() *pb.ConsumeResponse {
	return &pb.ConsumeResponse{Id: uint64(g.integer()), Kind: pb.ConsumeResponse_Kind(g.IntN(7)), Stream: g.text(),
		Partition: int32(g.integer()), GapFirst: g.integer(), GapNext: g.integer(), Records: g.records()}
}

func asMap(headers Headers) map[string][]byte {
	result := map[string][]byte{}
	for _, header := range headers {
		result[header.Key] = headers.Get(header.Key)
	}
	return result
}

func must[T any](result T, err error) T {
	if err != nil {
		panic(err)
	}
	return result
}

func checkEncoding(t *testing.T, messages ...Message) {
	var encoded []byte
	var got, want pb.PublishBatchRequest
	for _, m := range messages {
		before := len(encoded)
		if encoded = appendMessage(encoded, &m, m.size()); len(encoded)-before != fieldSize(m.size()) {
			t.Fatalf("the size of %v is wrong", m)
		}
		want.Messages = append(want.Messages, &pb.BatchMessage{Key: m.Key, Value: m.Value, Headers: asMap(m.Headers)})
	}
	if err := proto.Unmarshal(encoded, &got); err != nil || !proto.Equal(&got, &want) {
		t.Fatalf("got %v and %v instead of %v", &got, err, &want)
	}
}

func generated(d *delivery) *pb.ConsumeResponse {
	response := &pb.ConsumeResponse{Id: d.id, Kind: d.kind, Stream: d.Stream, Partition: d.Partition, GapFirst: d.gapFirst, GapNext: d.gapNext}
	for _, r := range d.Records {
		response.Records = append(response.Records, &pb.Record{Offset: r.Offset, Key: r.Key, Value: r.Value,
			Timestamp: r.timestamp, Subject: r.Subject, ReplySubject: r.ReplySubject, Headers: asMap(r.Headers)})
	}
	return response
}

// checkDecoding requires the result of the generated code for all input that this accepts.
func checkDecoding(t *testing.T, d *delivery, encoded []byte) {
	err, want := d.decode(encoded), new(pb.ConsumeResponse)
	if (proto.UnmarshalOptions{DiscardUnknown: true}).Unmarshal(encoded, want) != nil {
		return
	}
	for _, record := range want.Records {
		record.Continued = false
	}
	if got := generated(d); err != nil || !proto.Equal(got, want) {
		t.Fatalf("got %v and %v instead of %v", got, err, want)
	}
}

func TestEncodingMatchesGeneratedCode(t *testing.T) {
	for seed := range uint64(500) {
		g := seeded(seed)
		messages := make([]Message, g.IntN(10))
		for i := range messages {
			messages[i] = Message{g.bytes(), g.bytes(), g.headers()}
		}
		checkEncoding(t, messages...)
	}
}

func TestDecodingMatchesGeneratedCode(t *testing.T) {
	var d delivery
	for seed := range uint64(300) {
		g := seeded(seed)
		encoded := must(proto.Marshal(g.response()))
		encoded = wire.AppendFixed64(wire.AppendTag(encoded, 2000, wire.Fixed64Type), 1) // fields of a later version
		encoded = wire.AppendBytes(wire.AppendTag(encoded, 14, wire.BytesType), g.bytes())
		checkDecoding(t, &d, encoded)
		checkDecoding(t, &d, encoded[:g.IntN(len(encoded))])
		batch := &pb.RecordBatch{Records: g.records(), Offset: g.integer(), Timestamp: g.integer(), Skipped: 1, CaughtUp: true}
		checkDecoding(t, &d, must(proto.Marshal(batch)))
		if int64(d.id) != batch.Offset || len(d.Records) != len(batch.Records) {
			t.Fatalf("seed %d: a RecordBatch has the offset %d and %d records", seed, d.id, len(d.Records))
		}
	}
}

func TestTruncatedRecordIsAnError(t *testing.T) {
	encoded := events(1)
	for length := 1; length < len(encoded); length++ {
		if new(delivery).decode(encoded[:length]) == nil {
			t.Fatalf("%d of %d bytes were accepted", length, len(encoded))
		}
	}
}

func events(count int) []byte {
	var batch pb.RecordBatch
	for i := range count {
		batch.Records = append(batch.Records, &pb.Record{Offset: int64(i), Key: fmt.Append(nil, i), Value: make([]byte, 256),
			Timestamp: 1 << 60, Subject: "events", Headers: map[string][]byte{"region": fmt.Append(nil, "eu-", i)}})
	}
	return must(proto.Marshal(&batch))
}

func TestCopiesOfRecordsStayValid(t *testing.T) {
	var d delivery
	must(0, d.decode(events(2)))
	first, second := d.Records[0], d.Records[1]
	_ = append(first.Key, "overwrites nothing"...)
	_ = append(first.Headers, Header{"overwrites", nil})
	must(0, d.decode(must(proto.Marshal(seeded(1).response()))))
	if !bytes.Equal(first.Value, make([]byte, 256)) || string(second.Headers.Get("region")) != "eu-1" {
		t.Fatalf("the records have changed to %v and %v", first, second)
	}
}

func TestDecodingDoesNotAllocateForEachRecord(t *testing.T) {
	var d delivery
	encoded := events(1000)
	if count := testing.AllocsPerRun(10, func() { must(0, d.decode(encoded)) }); count > 3 {
		t.Fatalf("%v allocations", count)
	}
}

func TestJobsAreDecodedAsTheGeneratedCodeDoesIt(t *testing.T) {
	for seed := range uint64(50) {
		g := seeded(seed)
		sent := &pb.WorkResponse{Received: g.Uint64(), Lost: []int64{g.integer()}, Deliveries: []uint32{2}}
		for _, r := range g.records() {
			sent.Jobs = append(sent.Jobs, &pb.Job{Offset: r.Offset, Key: r.Key, Value: r.Value, Timestamp: r.Timestamp,
				Stream: "s", Partition: 3, Subject: r.Subject, ReplySubject: r.ReplySubject, Headers: r.Headers})
		}
		encoded := must(proto.Marshal(sent))
		got, jobs, err := decodeWork(encoded)
		must(0, err)
		for _, r := range jobs {
			got.Jobs = append(got.Jobs, &pb.Job{Offset: r.Offset, Key: r.Key, Value: r.Value, Timestamp: r.timestamp,
				Stream: "s", Partition: 3, Subject: r.Subject, ReplySubject: r.ReplySubject, Headers: asMap(r.Headers)})
		}
		equal(t, proto.Equal(got, sent), "true")
		_, _, err = decodeWork(encoded[:len(encoded)-1])
		equal(t, err == errMalformed, "true")
	}
}

func FuzzDecode(f *testing.F) {
	f.Add(events(2))
	f.Add(must(proto.Marshal(&pb.ConsumeResponse{Id: 300, Kind: pb.ConsumeResponse_GAP, Stream: "s", Partition: 1, GapFirst: 1, GapNext: 2})))
	f.Fuzz(func(t *testing.T, encoded []byte) { checkDecoding(t, new(delivery), encoded) })
}

func FuzzEncode(f *testing.F) {
	f.Add([]byte("key"), make([]byte, 120), "name", []byte("value"))
	f.Fuzz(func(t *testing.T, key, value []byte, name string, header []byte) {
		name = string(bytes.ToValidUTF8([]byte(name), nil))
		checkEncoding(t, Message{key, value, Headers{{name, header}, {"", key}}}, Message{Value: value})
	})
}

func BenchmarkDecode(b *testing.B) {
	var d delivery
	encoded := events(1000)
	for b.Loop() {
		must(0, d.decode(encoded))
	}
}

func TestCompressionRoundTrip(t *testing.T) {
	message := events(100)
	var frame bytes.Buffer
	must(0, zstdCompressor{}.Do(&frame, message))
	size := frame.Len()
	if got := must(zstdDecompressor{}.Do(&frame)); !bytes.Equal(got, message) || size > len(message)/5 {
		t.Fatalf("%d bytes became %d and then %d", len(message), size, len(got))
	}
}
