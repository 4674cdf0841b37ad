# shellcheck shell=bash
# The examples of cli/docs/clients.md.

# bodies STREAM: prints the records of a stream in one line.
bodies() {
    cairnlog read --server 127.0.0.1:7400 --stream "$1" | paste -sd,
}

run clients
needs_clients
run python
run javascript
run the-s2-sdks.1
run the-s2-sdks.2
equal "$(bodies orders/18)" "a lemon,paid"
equal "$(bodies orders/19)" "a lime,paid,shipped"
equal "$(bodies outbox)" "order 18 was placed,order 19 was placed"

run durable-streams-clients
run durable-streams-curl.1
equal "$(bodies orders)" '{"item": "fig"}'

# These programs run behind proxies and across a restart of the server.
for example in browsers durable-streams-curl.2 durable-streams-{python,javascript}.{1,2} durable-streams-browsers; do
    elsewhere "$example" cli/tests/clients/visits.rs
done
