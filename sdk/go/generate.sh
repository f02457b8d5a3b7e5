#!/bin/sh
# Regenerates the stubs in pb/. It needs protoc, or another command in $PROTOC; go.mod has the plugins.
#
# A Go program panics if it links two descriptors with the same file name or message name, and go-liftbridge already
# registers api.proto with the package `proto`. The stubs are therefore generated under other names. Only the names of
# the services are sent to a server, so those are changed back.
set -e
cd "$(dirname "$0")"
copies=$(mktemp -d)
trap 'rm -r "$copies"' EXIT
mkdir -p "$copies/liftbridge/sdk"
for name in api queue; do
  sed 's|^package .*|package liftbridge.sdk; option go_package = "liftbridge.invalid/sdk/pb";|' \
    "../../proto/$name.proto" > "$copies/liftbridge/sdk/$name.proto"
done
${PROTOC:-protoc} -I "$copies" liftbridge/sdk/api.proto liftbridge/sdk/queue.proto \
  --plugin=protoc-gen-go="$(go tool -n protoc-gen-go)" --go_out=module=liftbridge.invalid/sdk:. \
  --plugin=protoc-gen-go-grpc="$(go tool -n protoc-gen-go-grpc)" --go-grpc_out="module=liftbridge.invalid/sdk:$copies"
sed 's/liftbridge\.sdk\.API/proto.API/' "$copies/pb/api_grpc.pb.go" > pb/api_grpc.pb.go
sed 's/liftbridge\.sdk\.Queue/liftbridge.queue.Queue/' "$copies/pb/queue_grpc.pb.go" > pb/queue_grpc.pb.go
# Without the version of protoc, every release of it generates the same files.
for file in pb/*.pb.go; do
  grep -Ev '^//[-[:space:]]+protoc +v' "$file" > "$copies/stripped" && cat "$copies/stripped" > "$file"
done
