package liftbridge

import (
	"bytes"
	"io"
	"sync"

	"github.com/klauspost/compress/zstd"
	"google.golang.org/grpc/encoding"
)

const zstdName = "zstd"

// gRPC comes only with gzip, which takes several times as much of the server's CPU.
func init() {
	if encoding.GetCompressor(zstdName) == nil {
		encoding.RegisterCompressor(zstdCompressor{})
	}
}

// All calls share one encoder and one decoder, which are created on first use.
var (
	zstdEncoder = sync.OnceValues(func() (*zstd.Encoder, error) {
		return zstd.NewWriter(nil, zstd.WithEncoderLevel(zstd.SpeedFastest), zstd.WithZeroFrames(true))
	})
	zstdDecoder = sync.OnceValues(func() (*zstd.Decoder, error) {
		return zstd.NewReader(nil, zstd.WithDecoderMaxMemory(maxResponseBytes))
	})
)

type zstdCompressor struct{}

func (zstdCompressor) Name() string { return zstdName }

func (zstdCompressor) Compress(output io.Writer) (io.WriteCloser, error) {
	encoder, err := zstdEncoder()
	return &zstdWriter{encoder, output, requestBuffers.Get(0)}, err
}

func (zstdCompressor) Decompress(input io.Reader) (io.Reader, error) {
	decoder, err := zstdDecoder()
	if err != nil {
		return nil, err
	}
	compressed, err := io.ReadAll(input)
	if err != nil {
		return nil, err
	}
	message, err := decoder.DecodeAll(compressed, nil)
	return bytes.NewReader(message), err
}

// zstdWriter collects a message, so that its frame can state its size, which saves the server a pass.
type zstdWriter struct {
	encoder *zstd.Encoder
	output  io.Writer
	message *[]byte
}

func (w *zstdWriter) Write(piece []byte) (int, error) {
	*w.message = append(*w.message, piece...)
	return len(piece), nil
}

func (w *zstdWriter) Close() error {
	frame := requestBuffers.Get(0)
	*frame = w.encoder.EncodeAll(*w.message, *frame)
	_, err := w.output.Write(*frame)
	requestBuffers.Put(frame)
	requestBuffers.Put(w.message)
	return err
}

// responseCompression returns the metadata that asks for compressed responses.
func responseCompression(wanted bool) []string {
	if wanted {
		return []string{"liftbridge-compression", zstdName}
	}
	return nil
}
