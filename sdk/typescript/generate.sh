#!/bin/sh
# Regenerates src/generated from the .proto files. It needs `npm ci`, and protoc or another command in $PROTOC.
set -eu
cd "$(dirname "$0")"
options=outputServices=grpc-js,env=node,forceLong=bigint,esModuleInterop=true
smaller=outputJsonMethods=false,comments=false,useExactTypes=false,annotateFilesWithVersion=false
${PROTOC:-protoc} -I ../../proto api.proto queue.proto --plugin=node_modules/.bin/protoc-gen-ts_proto \
    --ts_proto_out="$options,$smaller:src/generated"
# The stubs fill maps by assignment, which loses a header named __proto__.
for file in src/generated/api.ts src/generated/queue.ts; do
    sed -E -e 's/^( *)(message\.[A-Za-z]+|acc)\[([a-z0-9.]*key)\] = (.*);$/\1setEntry(\2, \3, \4);/' \
        -e '/^} from "@grpc\/grpc-js";$/a\
import { setEntry } from "../values.js";' "$file" >"$file.new"
    mv "$file.new" "$file"
done
