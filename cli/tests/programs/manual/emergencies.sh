# shellcheck shell=bash
# Runs the examples of cli/docs/run/emergencies.md.

# shellcheck source=cli/tests/programs/manual/failures.sh
source "$CLONE/cli/tests/programs/manual/failures.sh"

# has_status CONDITION
has_status() {
    curl -s "http://$CAIRNLOG_HTTP/status" | jq -en "input | $1"
}

# Expiry pauses only in a log to which the leader has appended this operation.
has_expiry_operation() {
    grep -q '"operation":"expire"' <(cairnlog read)
}

# start_other_nodes NODE...
start_other_nodes() {
    local node
    for node in "$@"; do
        on "$node"
        run quorum-is-lost.3
    done
    eventually has_members '[1, 2, 3]'
}

# backup_has PATTERN: whether the last record that a restore gives the stream matches.
backup_has() {
    rm -rf trial
    cairnlog restore --from /srv/backup --dir trial && grep -q "$1" <(cairnlog read --dir trial --stream orders | tail -n 1)
}

# A certificate is replaced, and a node has lost its disk.
install -d -o cairnlog /srv/backup
start_cluster 3 'dir = "/var/lib/cairnlog/cluster"' 'backup_to = "/srv/backup"'
cairnlog stream create orders --keep-for 7d
seq 1000 | cairnlog append --stream orders --ack all
eventually has_expiry_operation
run first-checks
equal "$(output first-checks | grep -c ' yes')" 3
dir=${dir:?the example sets it}

run a-certificate-has-expired.1
if cmp --quiet tls/node-1/cert.pem /etc/cairnlog/tls/cert.pem; then fail "the certificate is the old one"; fi
run a-certificate-has-expired.2
cmp tls/node-1/cert.pem /etc/cairnlog/tls/cert.pem

on 2
run a-node-is-down-or-has-lost-its-disk
test -d "$dir.old"
equal "$(cairnlog read --dir "$dir" --stream orders | tail -n 1)" 1000

# Quorum is lost. Node 1 restarts with its new certificate.
on 1
eventually has_status '.commit_lsn > 1001 and .commit_lsn == .end_lsn'
kill_nodes 2 3
on 1
committed=$(has_status .commit_lsn)
for node in 2 3; do rm -r "${machines:?}/$node"/lib/*; done
run quorum-is-lost.1
grep -q "committed below $committed," <(output quorum-is-lost.1)
grep -qE '^  source +directory$' <(output quorum-is-lost.1)
run quorum-is-lost.2
start_other_nodes 2 3
eventually has_status .streams.expiry_paused_because
run quorum-is-lost.4
echo 1001 | cairnlog append --stream orders
equal "$(cairnlog read --stream orders)" "$(seq 1001)"

# All nodes are lost. The last record is too late for the recovery.
set_local_time 14:03
echo late | cairnlog append --stream orders
eventually backup_has 'late$'
kill_nodes 1 2 3
rm -r "$machines"/[123]/lib/*
on 2
run all-nodes-are-lost
start_other_nodes 1 3
echo 1002 | cairnlog append --stream orders
equal "$(cairnlog read --stream orders)" "$(seq 1002)"
eventually backup_has '1002$'
