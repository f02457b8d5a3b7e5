#!/bin/sh
# Generates the stubs into api/ and queue/. It needs protoc; go.mod has the plugins.
set -e
for name in api queue; do
  mkdir -p $name
  options="paths=source_relative,M$name.proto=orders/$name"
  ${PROTOC:-protoc} -I ../../proto $name.proto \
    --plugin=protoc-gen-go="$(go tool -n protoc-gen-go)" --go_out="$options:$name" \
    --plugin=protoc-gen-go-grpc="$(go tool -n protoc-gen-go-grpc)" --go-grpc_out="$options:$name"
done
