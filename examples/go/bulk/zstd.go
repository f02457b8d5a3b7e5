package main

import (
	"bytes"
	"io"

	"github.com/klauspost/compress/zstd"
	"google.golang.org/grpc/encoding"
)

const maxMessageBytes = 72 << 20

// zstdCompressor adds zstd to gRPC, which comes only with gzip. All calls share its encoder and decoder.
type zstdCompressor struct {
	encoder *zstd.Encoder
	decoder *zstd.Decoder
}

func init() {
	encoding.RegisterCompressor(zstdCompressor{
		encoder: must(zstd.NewWriter(nil, zstd.WithEncoderLevel(zstd.SpeedFastest), zstd.WithZeroFrames(true))),
		decoder: must(zstd.NewReader(nil, zstd.WithDecoderMaxMemory(maxMessageBytes))),
	})
}

func (zstdCompressor) Name() string { return "zstd" }

func (c zstdCompressor) Compress(output io.Writer) (io.WriteCloser, error) {
	return &zstdWriter{encoder: c.encoder, output: output}, nil
}

func (c zstdCompressor) Decompress(input io.Reader) (io.Reader, error) {
	compressed, err := io.ReadAll(input)
	if err != nil {
		return nil, err
	}
	message, err := c.decoder.DecodeAll(compressed, nil)
	return bytes.NewReader(message), err
}

// zstdWriter collects a message, so that its frame can state its size, which saves the server a pass.
type zstdWriter struct {
	bytes.Buffer
	encoder *zstd.Encoder
	output  io.Writer
}

func (w *zstdWriter) Close() error {
	_, err := w.output.Write(w.encoder.EncodeAll(w.Bytes(), nil))
	return err
}
