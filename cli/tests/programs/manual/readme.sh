# shellcheck shell=bash
# The examples of README.md.

needs kcat kcat

# `cargo run` would build the program that this test already has.
cargo() {
    equal "${*:1:2}" "run --"
    cairnlog "${@:3}"
}
run run-it.1
grep -q '^RPO 0: ' <(output run-it.1)
elsewhere run-it.2 .ci/tests

run_rust embed-it readme_engine
equal "$(cairnlog read --dir my-log)" $'deposit 100\npage view'

elsewhere serve-it.1 .ci/deep
for number in 2 3 4 5; do run "serve-it.$number"; done
run_rust serve-it.6 readme_client
equal "$(cairnlog read --stream fruit --from 3)" "a plum"
