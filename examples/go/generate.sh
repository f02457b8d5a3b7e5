#!/bin/sh
# Generates the stubs into liftbridge/, beside consumers.go. It needs protoc; go.mod has the plugins.
set -e
options="paths=source_relative,Mapi.proto=./liftbridge,Mqueue.proto=./liftbridge"
${PROTOC:-protoc} -I ../../proto api.proto queue.proto \
  --plugin=protoc-gen-go="$(go tool -n protoc-gen-go)" --go_out="$options:liftbridge" \
  --plugin=protoc-gen-go-grpc="$(go tool -n protoc-gen-go-grpc)" --go-grpc_out="$options:liftbridge"
