# shellcheck shell=bash
# Runs the examples of cli/docs/advanced/recovery.md.

# shellcheck source=cli/tests/programs/manual/failures.sh
source "$CLONE/cli/tests/programs/manual/failures.sh"

dir=/var/lib/cairnlog/log

# Node 1 continues with two new nodes, and an old node returns.
cairnlog cert create --out tls --nodes 5
start_cluster 3
seq 1000 | cairnlog append --ack all
eventually has_committed 1001
kill_nodes 2 3 1
cairnlog promote --force --dir "$dir"
for node in 1 4 5; do
    join_cluster $node '["1=10.0.0.1:7400", "4=10.0.0.4:7400", "5=10.0.0.5:7400"]'
    systemctl start cairnlog
done
export CAIRNLOG_SERVER=10.0.0.1:7400,10.0.0.4:7400,10.0.0.5:7400
eventually has_members '[1, 4, 5]'

on 2
systemctl start cairnlog
eventually has_logged lineage_stopped
configure "$(code an-old-node-returns.1)"
run an-old-node-returns.2
eventually has_members '[1, 2, 4, 5]'
equal "$(cairnlog read --visibility durable --dir "$dir".lineage-* | tail -n 1)" 1000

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
echo kept | cairnlog append --server 10.0.0.1:7400 --ack local
equal "$(cairnlog read --server 10.0.0.1:7400)" $'common\nkept'

# A failover loses a record. With manual coordination, the leader accepts it at `local` without its followers.
remove_all_logs
start_cluster 3 'coordination = "manual"'
seq 1003 | cairnlog append --ack all
kill_nodes 2 3
status=0
echo 'only on node 1' | cairnlog append --server 10.0.0.1:7400 --ack local --timeout 10 || status=$?
equal "$status" 1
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

# Corruption. `verify`, the salvage and the plan of the repair report it with exit code 1.
run corruption-in-a-log-without-replicas.1
EXITS=1 run corruption-in-a-log-without-replicas.2
EXITS=1 run corruption-in-a-log-without-replicas.3
equal "$(cat saved)" "$(seq 3)"
EXITS=1 run corruption-in-a-log-without-replicas.4
echo 7 | cairnlog append --dir log
equal "$(cairnlog read --dir log --from 7)" 7
