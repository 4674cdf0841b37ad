# shellcheck shell=bash
# The examples of cli/docs/reference/security.md.

ip address add 172.17.0.2/32 dev lo
run trusted-networks
grep -q 'warning: .*every client in 172.17.0.0/16' server.log
kill $! && wait $!

cairnlog serve --dir dev-log --trust-network 172.17.0.0/16 2>server.log &
eventually cairnlog ready
grep -q 'warning: .*set --http 0.0.0.0:7480' server.log
kill $! && wait $!

cairnlog cert create --out tls --nodes 1 --host log-1.example.com
code permitted-names >tls/node-1/names.toml
cairnlog config check --dir log --tls-dir tls/node-1
