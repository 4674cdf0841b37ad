# shellcheck shell=bash
# The examples of cli/docs/advanced/zones.md, with all nodes on this machine.

cairnlog cert create --out tls --nodes 3
code set-up.1 >1.toml
for n in 2 3; do sed -e "s/eu-1a/eu-$n/" -e '/^leader_priority/d' 1.toml >$n.toml; done
for n in 1 2 3; do
    cairnlog serve --config $n.toml --node-id $n --dir node-$n --tls-dir tls/node-$n --http 127.0.0.1:748$n \
        --peer 1=127.0.0.1:7411,2=127.0.0.1:7412,3=127.0.0.1:7413 2>node-$n.log &
done
for n in 1 2 3; do eventually cairnlog ready --http 127.0.0.1:748$n; done

export CAIRNLOG_SERVER=127.0.0.1:7411,127.0.0.1:7412,127.0.0.1:7413 CAIRNLOG_CLIENT_TLS_DIR=tls/client
echo 1 | cairnlog append
eventually cairnlog status
run set-up.2
equal "$(curl -sf http://127.0.0.1:7481/status | jq -c '[.zone, .leader_priority]')" '["eu-1a",1]'

# Each metric in the queries of the page has a series for both other nodes.
curl -sf http://127.0.0.1:7481/metrics >metrics
grep -o 'cairnlog_peer_[a-z_]*' "$CLONE/cli/docs/advanced/zones.md" | while read -r metric; do
    equal "$(grep -c "^$metric{node=" metrics)" 2
done
