# shellcheck shell=bash
# The examples of cli/docs/http.md.

run http-api
run create-a-stream.1
run create-a-stream.2
run append-records
run read-records

# The first warning of the page.
equal "$(curl -s -o /dev/null -w '%{http_code}' http://127.0.0.1:7480/v1/streams/cart/records)" 416

VARIES='^id: [0-9,]+' run follow-a-stream
run get-the-tail
run list-streams
run stream-settings
run headers-and-timestamps
run fence-and-trim
run delete-a-stream
run basins
run append-to-several-streams
run records-of-the-log-routes
VARIES='"(id|holder)":"[^"]+"' run claim-records.1
run claim-records.2
VARIES='"after":"[^"]+"' run read-a-prefix
run errors

run durable-streams
run idempotent-producers
run branches
equal "$(curl -s http://127.0.0.1:7480/v1/stream/orders | jq length)" 4
run leases
