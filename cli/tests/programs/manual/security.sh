# shellcheck shell=bash
# The examples of cli/docs/security.md.

run access-tokens
kill %1 && wait %1

# The page continues after its token is revoked, and repeats no record.
run issued-tokens.1
server=$!
needs_clients
needs chromium-headless-shell chromium-headless-shell
code issued-tokens.2 >app.mjs
code issued-tokens.3 >inbox.html
node app.mjs >app.log 2>&1 &
eventually curl -sf http://127.0.0.1:8000/
cp "$CLONE/cli/tests/programs/manual/inbox-browser.mjs" .
node inbox-browser.mjs
kill $!
kill $server && wait $server

ip address add 172.17.0.2/32 dev lo
run trusted-networks
grep -q 'warning: .*every client in 172.16.0.0/12' server.log
kill $! && wait $!

cairnlog serve --dir dev-log --trust-network 172.16.0.0/12 2>server.log &
eventually cairnlog ready
grep -q 'warning: .*set --http 0.0.0.0:7480' server.log
kill $! && wait $!

# A node serves HTTPS with the certificate of another CA.
mkdir own && cd own || exit
run certificates
cairnlog serve --dir log --tls-dir . 2>server.log &
eventually cairnlog ready
curl -sf -o /dev/null --cacert ca.pem --resolve node-1.cairnlog:7480:127.0.0.1 https://node-1.cairnlog:7480/readyz
cd ..

elsewhere reverse-proxies.1 cli/tests/clients/routes.rs
elsewhere reverse-proxies.2 cli/tests/clients/routes.rs

run tamper-evident-digests.1
cairnlog verify --dir log --against payments.txt
cairnlog stream delete payments --dir log
echo 'pay 100 to Eve' | cairnlog append --dir log --stream payments --create
EXITS=1 run tamper-evident-digests.2
