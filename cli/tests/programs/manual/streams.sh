# shellcheck shell=bash
# The examples of cli/docs/streams.md.

run create-append-read
run keys-headers-and-timestamps.1
run keys-headers-and-timestamps.2
fields() { cairnlog read --stream "$1" --format json | jq -c '[.key, .headers, .timestamp, .tombstone, .data]'; }
equal "$(fields visits-copy)" "$(fields visits)"
run conditional-appends
run atomic-appends
equal "$(cairnlog read --stream outbox)" "order 17 was placed"
run consumer-offsets

my-service() { seq 100; }
run ship-the-output-of-a-service
equal "$(cairnlog read --stream logs/my-service)" "$(seq 100)"
