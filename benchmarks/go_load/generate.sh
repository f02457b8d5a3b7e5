#!/bin/sh
# Generates the gRPC stubs into stubs/, with the protoc of grpcio-tools in the Python interpreter $1.
set -e
mkdir -p stubs
options="paths=source_relative,Mapi.proto=./stubs"
"$1" -m grpc_tools.protoc -I ../../proto api.proto \
  --plugin=protoc-gen-go="$(go tool -n protoc-gen-go)" --go_out="$options:stubs" \
  --plugin=protoc-gen-go-grpc="$(go tool -n protoc-gen-go-grpc)" --go-grpc_out="$options:stubs"
