# shellcheck shell=bash
# The examples of cli/docs/advanced/two-nodes.md. They define `start`, `stop` and `ready`.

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

run run-a-cluster-with-two-nodes

# The log of a single directory becomes that of node 1, as reference/cluster.md describes.
seq 10 | env -u CAIRNLOG_SERVER cairnlog append --dir node-1
env -u CAIRNLOG_SERVER cairnlog promote --force --dir node-1 --node-id 1
run two-nodes-and-a-witness
eventually has_status 2 .members '[1,2]'
eventually can_fail_over
stop 1
echo 11 | cairnlog append
equal "$(cairnlog read)" "$(seq 11)"
remove_cluster 2 3

needs etcd etcd-server
etcd --data-dir etcd 2>etcd.log &
run etcd
echo 1 | cairnlog append
remove_cluster 1 2

run manual-coordination.1
echo 1 | cairnlog append
run manual-coordination.2
eventually has_status 2 .role '"leader"'
equal "$(cairnlog read --server 127.0.0.1:7412 --visibility durable)" 1
