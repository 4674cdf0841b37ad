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

# A certificate is replaced, and a node has lost its disk.
install -d -o cairnlog /srv/backup /srv/backup-2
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
run quorum-is-lost.1
test "$(output quorum-is-lost.1 | awk '$1 == "commit_lsn" { print $2 }')" -ge "$committed"
run quorum-is-lost.2
cairnlog cert create --out tls --nodes 5 --host 10.0.0.4 --host 10.0.0.5
for node in 1 4 5; do
    join_cluster $node '[]'
    configure "dir = \"$dir\"" "$(code quorum-is-lost.3)"
    run quorum-is-lost.4
done
eventually has_members '[1, 4, 5]'
eventually has_status .streams.expiry_paused_because
run quorum-is-lost.5
echo 1001 | cairnlog append --stream orders
equal "$(cairnlog read --stream orders)" "$(seq 1001)"
on 1
eventually has_status '.backup.end_lsn > 1001 and .problems == []'
