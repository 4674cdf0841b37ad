# shellcheck shell=bash
# The examples of cli/docs/use/streams.md.

run create-append-read
run limit-what-a-stream-keeps
equal "$(cairnlog stream list --format json | jq -c '[.name, .settings.retain_seconds, .settings.retain_bytes]')" '["orders/eu",604800,10485760]'

run keys-headers-and-timestamps.1
# The stream time never decreases, and a copy keeps tombstones too.
cairnlog append --stream visits --input-format json <<<'{"key":"ada","timestamp":9500,"tombstone":true}'
equal "$(cairnlog read --stream visits --format json | jq -sc 'map(.stream_time_ms) | [.[0], .[1] <= .[2]]')" '[9000,true]'
run keys-headers-and-timestamps.2
fields() { cairnlog read --stream "$1" --format json | jq -c '[.key, .headers, .timestamp, .tombstone, .data]'; }
equal "$(fields visits-copy)" "$(fields visits)"

run consumer-offsets
run conditional-appends
run atomic-appends
equal "$(cairnlog read --stream outbox)" "order 17 was placed"

my-service() { seq 100; }
run ship-the-output-of-a-service
equal "$(cairnlog read --stream logs/my-service)" "$(seq 100)"
