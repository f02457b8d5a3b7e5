package liftbridge

import (
	"io"
	"sync"

	"github.com/klauspost/compress/zstd"
)

const zstdName = "zstd"

// All calls share one encoder and one decoder, which are created on first use.
var (
	zstdEncoder = sync.OnceValues(func() (*zstd.Encoder, error) {
		return zstd.NewWriter(nil, zstd.WithEncoderLevel(zstd.SpeedFastest), zstd.WithZeroFrames(true))
	})
	zstdDecoder = sync.OnceValues(func() (*zstd.Decoder, error) {
		return zstd.NewReader(nil, zstd.WithDecoderMaxMemory(maxResponseBytes))
	})
)

// gRPC comes only with gzip, which takes several times as much of the server's CPU. These types implement its interfaces
// for one connection, which are deprecated but supported throughout 1.x. Their replacement, encoding.RegisterCompressor,
// would change all gRPC clients and servers of the program.
type (
	zstdCompressor   struct{}
	zstdDecompressor struct{}
)

func (zstdCompressor) Type() string   { return zstdName }
func (zstdDecompressor) Type() string { return zstdName }

// Do writes a frame that states its size, which saves the server a pass.
func (zstdCompressor) Do(output io.Writer, message []byte) error {
	encoder, err := zstdEncoder()
	if err != nil {
		return err
	}
	frame := requestBuffers.Get(0)
	defer requestBuffers.Put(frame)
	*frame = encoder.EncodeAll(message, *frame)
	_, err = output.Write(*frame)
	return err
}

func (zstdDecompressor) Do(input io.Reader) ([]byte, error) {
	decoder, err := zstdDecoder()
	if err != nil {
		return nil, err
	}
	compressed, err := io.ReadAll(input)
	if err != nil {
		return nil, err
	}
	return decoder.DecodeAll(compressed, nil)
}

// responseCompression returns the metadata that asks for compressed responses.
func responseCompression(wanted bool) []string {
	if wanted {
		return []string{"liftbridge-compression", zstdName, "grpc-accept-encoding", zstdName}
	}
	return nil
}
