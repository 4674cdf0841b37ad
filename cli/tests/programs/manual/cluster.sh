# shellcheck shell=bash
# The examples of cli/docs/cluster.md. They define `configure`, `start`, `stop` and `ready`.

# status_of NODE FILTER: prints a part of the node's status.
status_of() {
    curl -sf "http://127.0.0.1:748$1/status" | jq -c "$2"
}

# has_status NODE FILTER VALUE
has_status() {
    [[ $(status_of "$1" "$2") == "$3" ]]
}

# Only the leader reports the time of a failover, and only if another node can take over.
can_fail_over() {
    has_status 1 '.failover_ms != null' true || has_status 2 '.failover_ms != null' true
}

# Stops these nodes, and removes the directories of all.
remove_cluster() {
    for node in "$@"; do stop "$node"; done
    rm -r node-?
}

run start-three-nodes.1
run start-three-nodes.2
run start-three-nodes.3
grep -qx 1000 <(output start-three-nodes.3)

{ echo 'dir = "production"' && code production-set-up; } >production.toml
env -u CAIRNLOG_TLS_DIR cairnlog config check --config production.toml

run rolling-restart
run add-a-node
eventually has_status 4 .members '[1,2,3,4]'
run remove-a-node
eventually has_status 4 .members '[2,3,4]'
equal "$(cairnlog read --stream numbers)" "$(seq 1000)"
remove_cluster 2 3 4

# The log of a single directory becomes that of node 1.
unset CAIRNLOG_SERVER
run a-single-node
mv single node-1
export CAIRNLOG_SERVER=127.0.0.1:7411,127.0.0.1:7412
run two-nodes-and-a-witness
for node in 1 2 3; do start $node; done
for node in 1 2; do ready $node; done
eventually has_status 2 .members '[1,2]'
eventually can_fail_over
stop 1
echo 11 | cairnlog append
equal "$(cairnlog read)" "$(seq 11)"
remove_cluster 2 3

run etcd
needs etcd etcd-server
etcd --data-dir etcd 2>etcd.log &
for node in 1 2; do start $node; done
for node in 1 2; do ready $node; done
echo 1 | cairnlog append
remove_cluster 1 2

for node in 1 2; do configure $node; done
for node in 1 2; do start $node; done
for node in 1 2; do ready $node; done
echo 1 | cairnlog append
stop 1
run manual-coordination
eventually has_status 2 .role '"leader"'
equal "$(cairnlog read --server 127.0.0.1:7412 --visibility durable)" 1
