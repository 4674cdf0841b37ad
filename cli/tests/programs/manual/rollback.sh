# shellcheck shell=bash
# Runs the examples of cli/docs/advanced/rollback.md.

# shellcheck source=cli/tests/programs/manual/failures.sh
source "$CLONE/cli/tests/programs/manual/failures.sh"

dir=/var/lib/cairnlog/log

# Wrong records are appended from 14:03 on, and rolled back.
start_cluster 3
seq 6000 | cairnlog append
set_local_time 14:03
seq 6001 10000 | cairnlog append --ack all
VARIES='"epoch":[0-9]+' run find-a-record-by-its-timestamp
for node in 3 2 1; do
    on $node
    run roll-back-the-cluster.1
done
VARIES='-[0-9]+\.fork' run roll-back-the-cluster.2
run roll-back-the-cluster.3
for node in 2 3; do
    on $node
    run roll-back-the-cluster.4
    test -d "$dir".lineage-*
done
eventually has_members '[1, 2, 3]'
equal "$(cairnlog read)" "$(seq 6000)"
echo new | cairnlog append
on 1
run undo-a-rollback
equal "$(cairnlog read --visibility linearizable)" "$(seq 6000 && echo new && seq 6001 10000)"
