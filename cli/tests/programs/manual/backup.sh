# shellcheck shell=bash
# Runs the examples of cli/docs/run/backup.md on a cluster of three nodes.

# shellcheck source=cli/tests/programs/manual/package.sh
source "$CLONE/cli/tests/programs/manual/package.sh"

# The servers and the commands reach only the local stand-in for S3.
local_store=(AWS_ENDPOINT_URL=http://127.0.0.1:9000 AWS_EC2_METADATA_DISABLED=true)
export "${local_store[@]}"
moto=${MOTO_SERVER:-moto_server}
needs "$moto" "moto[server] with pip"
"$moto" -H 127.0.0.1 -p 9000 >moto.log 2>&1 &

# Adds `daemon-reload`, which reads the variables of the page's drop-in file.
eval "package_$(declare -f systemctl)"
systemctl() {
    if [[ $1 == daemon-reload ]]; then
        mapfile -t unit_variables <"$(sed -n 's/^EnvironmentFile=//p' /etc/systemd/system/cairnlog.service.d/s3.conf)"
        unit_variables+=("${local_store[@]}")
    else
        package_systemctl "$@"
    fi
}

# Succeeds if a node reports that the backup has all records, and no error.
backup_has_all_records() {
    cairnlog status --format json | jq --slurp --exit-status '(map(.end_lsn) | max) as $lsn | any(.backup | .end_lsn == $lsn and .error == null)'
}

# restores_all_records URL
restores_all_records() {
    rm -rf restored
    cairnlog restore --from "$1" --dir restored
    equal "$(cairnlog read --dir restored --stream orders/eu)" "$(seq 1000)"
}

start_cluster 3
seq 1000 | cairnlog append --stream orders/eu --create
for node in 3 2 1; do
    on $node
    configure "$(code continuous-backup.1)"
    run continuous-backup.2
done
eventually backup_has_all_records
run check-a-backup.1
run check-a-backup.2
output check-a-backup.2 | grep -E 'age_ms [0-9]+, .*damage -, error -, .*url /srv/backup'
restores_all_records /srv/backup

# Nothing is older than 30 days, so every record stays.
run one-time-backup
output one-time-backup | grep -E '^restorable_from_lsn +1$'
restores_all_records /srv/other-backup

eventually curl --fail --request PUT http://127.0.0.1:9000/logs
for node in 3 2 1; do
    on $node
    configure "$(code back-up-to-s3.1)"
    run back-up-to-s3.2
done
eventually backup_has_all_records
run back-up-to-s3.3
restores_all_records s3://logs/production
