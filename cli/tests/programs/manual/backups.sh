# shellcheck shell=bash
# Runs the examples of cli/docs/backups.md on a cluster of three nodes.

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

start_cluster 3
echo 'two apples' | cairnlog append --stream orders/eu --create
# The creation of the stream and its record have the LSNs 1 and 2.
seq 3 1000 | cairnlog append
for node in 3 2 1; do
    on $node
    configure "$(code continuous-backup.1)"
    run continuous-backup.2
done

run one-time-backup
eventually backup_has_all_records
VARIES='age_ms [0-9]+|manifest_bytes [0-9]+|(listed|verified)_ms (TIME|-)' run check-a-backup
VARIES='checkpoints [0-9]+' run verify-its-integrity

moto=${MOTO_SERVER:-moto_server}
needs "$moto" "moto[server] with pip"
export AWS_ACCESS_KEY_ID=a-key AWS_SECRET_ACCESS_KEY=a-secret AWS_ENDPOINT_URL=http://127.0.0.1:9000 AWS_EC2_METADATA_DISABLED=true
"$moto" -H 127.0.0.1 -p 9000 >moto.log 2>&1 &
eventually curl --fail --request PUT "$AWS_ENDPOINT_URL/logs"
run back-up-to-s3
cairnlog restore --from s3://logs/orders --dir from-bucket
equal "$(cairnlog read --dir from-bucket | tail -n 1)" 1000

set_local_time 14:03
cairnlog stream delete orders/eu
now_ms=$(date +%s%3N)
echo late | cairnlog append
eventually backup_is_complete_after "$now_ms"
run point-in-time-recovery
equal "$(cairnlog read --dir restored | tail -n 1)" 1000
run single-streams

echo newest | cairnlog append
eventually backup_has_all_records
run practice-a-restore
equal "$(output practice-a-restore | tail -n 1)" newest

# Nothing is older than 30 days, so every record would stay.
run backup-retention
output backup-retention | grep -E '^restorable_from_lsn +1$'

for node in 3 2 1; do
    on $node
    run a-new-cluster-from-a-backup.1
done
run a-new-cluster-from-a-backup.2
install -d -o cairnlog /srv/new-backup
for node in 1 2 3; do
    on $node
    configure 'backup_to = "/srv/new-backup"'
    run a-new-cluster-from-a-backup.3
done
eventually has_three_voters
equal "$(cairnlog read | tail -n 1)" newest
equal "$(cairnlog read --stream restored/eu)" 'two apples'

newest_object=$(stat --format '%.9Y %n' /srv/backup/segments/* | sort --numeric-sort | tail -n 1 | cut -d ' ' -f 2)
dd if=/dev/urandom of="$newest_object" bs=4096 count=1 conv=notrunc status=none
EXITS=1 run corruption-in-a-backup
output corruption-in-a-backup | grep '^lost '

# The writer keeps the log open during the copy.
mkfifo input
cairnlog append --dir log <input &
exec 3>input
seq 1000 >&3
has_all_records() {
    [[ $(cairnlog read --dir log | tail -n 1) == 1000 ]]
}
eventually has_all_records
run copy-the-files-yourself
equal "$(cairnlog read --dir copy)" "$(seq 1000)"
