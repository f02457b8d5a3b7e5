#!/bin/sh
# Lints the library and runs its unit tests, which need no server.
set -eu
cd "$(dirname "$0")"
npm ci --no-audit --no-fund --prefer-offline
npx prettier --check .
npm test # its compilation is the strict type check
