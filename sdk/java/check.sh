#!/bin/sh
# Lints the library and runs its unit tests. `mvn -Plint spotless:apply` formats the sources.
set -eu
cd "$(dirname "$0")"
# The compiler reports no warnings for classes that an earlier build has left.
rm -rf target/classes target/test-classes
exec mvn -q -B -Plint spotless:check test "$@"
