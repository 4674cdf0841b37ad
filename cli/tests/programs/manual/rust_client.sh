# shellcheck shell=bash
# The examples of replication/README.md.

cairnlog serve --dir log 2>server.log &
eventually cairnlog ready
export CAIRNLOG_SERVER=127.0.0.1:7400

# The manifest names a crate of the clone.
grep -qF '"../cairnlog/replication"' <(code append-and-read.1)
grep -qx 'name = "cairnlog-replication"' "$CLONE/replication/Cargo.toml"
run_rust append-and-read.2 client_append
grep -q '^[0-9]* deposit 100$' <(output append-and-read.2)

run_rust streams.1 client_streams
grep -qx '1 a pear' <(output streams.1)
equal "$(cairnlog read --stream mails)" "order received"
run_rust streams.2 client_appender
equal "$(cairnlog read --stream orders/eu --from 2)" "$(seq 2500)"
