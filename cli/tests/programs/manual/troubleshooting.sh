# shellcheck shell=bash
# Runs the examples of cli/docs/troubleshooting.md. The script causes each failure, and then follows the page.

# shellcheck source=cli/tests/programs/manual/package.sh
source "$CLONE/cli/tests/programs/manual/package.sh"

# has_logged EVENT
has_logged() {
    grep -q " $1: " <(journalctl)
}

# has_members LIST: whether the node of this machine is ready, and has these members.
has_members() {
    curl -s "http://$CAIRNLOG_HTTP/status" | jq --exit-status ".ready and .members == $1"
}

# has_committed LSN
has_committed() {
    curl -s "http://$CAIRNLOG_HTTP/status" | jq --exit-status ".commit_lsn == $1"
}

# kill_nodes NODE...
kill_nodes() {
    local node
    for node in "$@"; do
        on "$node"
        systemctl kill cairnlog
    done
}

# A node has lost its disk, and a certificate is replaced.
start_cluster 3
seq 1000 | cairnlog append --ack all
run first-checks
equal "$(output first-checks | grep -c ' yes')" 3
dir=${dir:?the example sets it}

on 1
run a-certificate-has-expired
cmp tls/node-1/cert.pem /etc/cairnlog/tls/cert.pem

on 2
run a-node-is-down-or-has-lost-its-disk
test -d "$dir.old"
equal "$(cairnlog read --dir "$dir" | tail -n 1)" 1000

# Quorum is lost, and an old node returns. Node 1 restarts with its new certificate.
on 1
eventually has_committed 1001
kill_nodes 2 3
on 1
run most-nodes-are-gone-for-good.1
output most-nodes-are-gone-for-good.1 | grep -E '^commit_lsn +1001$'
run most-nodes-are-gone-for-good.2
cairnlog cert dev --out tls --nodes 5
for node in 1 4 5; do
    join_cluster $node '[]'
    configure "$(code most-nodes-are-gone-for-good.3)"
    run most-nodes-are-gone-for-good.4
done
run most-nodes-are-gone-for-good.5
eventually has_members '[1, 4, 5]'
echo 1001 | cairnlog append
equal "$(cairnlog read --visibility linearizable)" "$(seq 1001)"

on 2
systemctl start cairnlog
eventually has_logged lineage_stopped
configure "$(code an-old-node-returns.1)"
run an-old-node-returns.2
eventually has_members '[1, 2, 4, 5]'
equal "$(cairnlog read --dir "$dir".lineage-* | tail -n 1)" 1000

# Split brain: two survivors are promoted, and reach each other.
remove_all_logs
start_cluster 3
echo common | cairnlog append --ack all
kill_nodes 1 2 3
for node in 1 2; do
    on $node
    cairnlog promote --force --dir "$dir"
done
for node in 2 1; do
    on $node
    systemctl start cairnlog
done
eventually has_logged lineage_stopped
run split-brain-two-clusters-continue-one-log
eventually cairnlog ready
echo kept | cairnlog append --server 10.0.0.1:7400
equal "$(cairnlog read --server 10.0.0.1:7400)" $'common\nkept'

# A failover loses a record. With manual coordination, the leader accepts it at `local` without its followers.
remove_all_logs
start_cluster 3 'coordination = "manual"'
seq 1003 | cairnlog append --ack all
kill_nodes 2 3
echo 'only on node 1' | cairnlog append --server 10.0.0.1:7400 --ack local
kill_nodes 1
for node in 2 3; do
    on $node
    systemctl start cairnlog
done
eventually cairnlog promote --server 10.0.0.2:7400
on 1
systemctl start cairnlog
eventually has_logged suffix_cut
run records-are-missing-after-a-failover
equal "$(output records-are-missing-after-a-failover | tail -n 1)" 'only on node 1'

# Wrong records are appended from 14:03 on, and rolled back.
remove_all_logs
start_cluster 3
seq 6000 | cairnlog append
set_local_time 14:03
seq 6001 10000 | cairnlog append --ack all
VARIES='"epoch":[0-9]+' run find-a-record-by-its-timestamp
for node in 3 2 1; do
    on $node
    systemctl stop cairnlog
done
VARIES='-[0-9]+\.fork' run roll-back-to-an-earlier-moment
systemctl start cairnlog
eventually cairnlog ready
for node in 2 3; do
    on $node
    configure 'adopt = true'
    systemctl start cairnlog
    eventually cairnlog ready
done
for node in 2 3; do
    eventually cairnlog member add $node
done
eventually has_members '[1, 2, 3]'
equal "$(cairnlog read)" "$(seq 6000)"
echo new | cairnlog append
on 1
run undo-a-rollback
equal "$(cairnlog read --visibility linearizable)" "$(seq 6000 && echo new && seq 6001 10000)"

# Corruption. `verify`, the salvage and the plan of the repair report it with exit code 1.
run corruption-in-a-log-without-replicas.1
EXITS=1 run corruption-in-a-log-without-replicas.2
EXITS=1 run corruption-in-a-log-without-replicas.3
equal "$(cat saved)" "$(seq 3)"
EXITS=1 run corruption-in-a-log-without-replicas.4
echo 7 | cairnlog append --dir log
equal "$(cairnlog read --dir log --from 7)" 7
