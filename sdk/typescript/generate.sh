#!/bin/sh
# Regenerates src/generated from the .proto files. It needs `npm ci`, and protoc or another command in $PROTOC.
set -eu
cd "$(dirname "$0")"
options=outputServices=grpc-js,env=node,forceLong=bigint,esModuleInterop=true
smaller=outputJsonMethods=false,comments=false,useExactTypes=false,annotateFilesWithVersion=false
${PROTOC:-protoc} -I ../../proto api.proto queue.proto --plugin=node_modules/.bin/protoc-gen-ts_proto \
    --ts_proto_out="$options,$smaller:src/generated"
