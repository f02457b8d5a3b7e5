#!/bin/sh
# Lints the library and runs its unit tests, which need no server. Arguments go to `go test`, such as -race.
set -e
cd "$(dirname "$0")"
unformatted=$(gofmt -l . | grep -vx reasons.go || true)
if [ -n "$unformatted" ]; then
  echo "Run gofmt -w on: $unformatted" >&2
  exit 1
fi
go vet ./...
go test "$@" ./...
