# shellcheck shell=bash
# The examples of cli/STREAMS.md.

run create-append-read
run conditional-appends
run atomic-appends
equal "$(cairnlog read --stream outbox)" "order 17 was placed"
run consumer-offsets

my-service() { seq 100; }
run ship-the-output-of-a-service
equal "$(cairnlog read --stream logs/my-service)" "$(seq 100)"
