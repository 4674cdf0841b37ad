# shellcheck shell=bash
# engine/TESTING.md. Its dependency leads to the engine, which has the feature that the page enables.

ln -s "$CLONE" ../cairnlog
path=$(code crash-testing | sed -n 's/^cairnlog-engine = { path = "\([^"]*\)".*/\1/p')
feature=$(code crash-testing | sed -n 's/.*features = \["\([^"]*\)"\].*/\1/p')
grep -qx 'name = "cairnlog-engine"' "$path/Cargo.toml"
grep -q "^$feature = \[" "$path/Cargo.toml"
