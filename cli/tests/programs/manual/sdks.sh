# shellcheck shell=bash
# The examples of cli/docs/use/sdks.md.

cairnlog serve --dir my-log 2>server.log &
eventually cairnlog ready

# bodies STREAM: prints the records of a stream in one line.
bodies() {
    cairnlog read --server 127.0.0.1:7400 --stream "$1" | paste -sd,
}

run use-python
run use-javascript
run use-the-s2-sdks.1
run use-the-s2-sdks.2
equal "$(bodies orders/18)" "a lemon,paid"
equal "$(bodies orders/19)" "a lime,paid,shipped"
equal "$(bodies outbox)" "order 18 was placed,order 19 was placed"
