# shellcheck shell=bash
# engine/README.md. Each Rust example is a complete program, which runs as a doctest.

# The dependency's path leads to the crate of that name.
ln -s "$CLONE" ../cairnlog
path=$(code cairnlog-engine | sed -n 's/^cairnlog-engine = { path = "\([^"]*\)" }$/\1/p')
grep -qx 'name = "cairnlog-engine"' "$path/Cargo.toml"

grep -qF 'include_str!("../README.md")' "$CLONE/engine/src/lib.rs"
if grep -E '^```rust.' "$CLONE/engine/README.md"; then
    fail "an attribute such as no_run or ignore may keep a doctest from running"
fi
for example in append-and-read ways-to-append read-and-follow from-another-process keep-a-state-statelog many-streams-streamlog configure; do
    elsewhere "$example" engine/src/lib.rs
done
