# shellcheck shell=bash
# Runs the examples of cli/docs/run/restore.md on a cluster of three nodes.

# shellcheck source=cli/tests/programs/manual/package.sh
source "$CLONE/cli/tests/programs/manual/package.sh"

# backup_is_complete_after TIME_MS
backup_is_complete_after() {
    cairnlog backup list --from /srv/backup --format json | jq --exit-status ".complete_until_ms > $1"
}

# Succeeds if a node reports that the backup has all records, and no error.
backup_has_all_records() {
    cairnlog status --format json | jq --slurp --exit-status '(map(.end_lsn) | max) as $lsn | any(.backup | .end_lsn == $lsn and .error == null)'
}

has_three_voters() {
    cairnlog status --format json | jq --slurp --exit-status 'length == 3 and all(.members == [1, 2, 3] and .ready)'
}

install -d -o cairnlog /srv/backup
start_cluster 3 'backup_to = "/srv/backup"'
cairnlog topic create shop.orders --partitions 2 --keep-for 30d
seq 3 | cairnlog append --stream shop/orders
seq 4 6 | cairnlog append --stream shop/orders~1
cairnlog stream commit shop/orders~1 --consumer billing --next 2
echo 'two apples' | cairnlog append --stream orders/eu --create

set_local_time 14:03
now_ms=$(date +%s%3N)
echo newest | cairnlog append --stream orders/eu
cairnlog topic delete shop.orders
eventually backup_is_complete_after "$now_ms"
eventually backup_has_all_records

run read-a-period
equal "$(jq --raw-output .data orders.json)" "$(seq 6)"
run restore-a-topic
equal "$(cairnlog read --stream shop/orders)" "$(seq 3)"
equal "$(cairnlog read --stream shop/orders~1 --consumer billing)" 6
run restore-a-stream
cairnlog restore --from /srv/backup --dir earlier --to-time 14:03
equal "$(cairnlog read --dir earlier --stream orders/eu)" 'two apples'

run practice-a-restore
equal "$(output practice-a-restore | tail -n 1)" newest
eventually has_three_voters
eventually backup_has_all_records
