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

# A node serves HTTPS with the certificate of another CA.
mkdir own && cd own || exit
run certificates
cairnlog serve --dir log --tls-dir . 2>server.log &
eventually cairnlog ready
curl -sf -o /dev/null --cacert ca.pem --resolve node-1.cairnlog:7480:127.0.0.1 https://node-1.cairnlog:7480/readyz
