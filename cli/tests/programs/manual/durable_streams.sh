# shellcheck shell=bash
# The examples of cli/docs/advanced/durable-streams.md.

cairnlog serve --dir my-log 2>server.log &
eventually cairnlog ready

run append-and-read
run use-curl.1
equal "$(curl -s http://127.0.0.1:7480/v1/stream/orders | jq -c 'map(.item)')" '["apple","pear","plum","fig"]'

# These programs run behind proxies and across a restart of the server.
for example in use-curl.2 use-{python,javascript}.{1,2} use-a-browser; do
    elsewhere "$example" cli/tests/clients/visits.rs
done
