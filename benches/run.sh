#!/usr/bin/env bash
# Measures the figures of "The published run" in METHODS.md with one build, prints them as Markdown, and draws headline.svg.
#
#   benches/run.sh DIR
#
# DIR is a directory with 50 GB free on the disk to measure. The generated logs stay in DIR/aged-logs, and a later run reuses them.
# The nodes with the aged log catch up in /dev/shm, where they need 15 GB. As root, the user `postgres` needs access to DIR.
# DISK_CORE (default: 1) is the core that handles the disk's interrupts: see "Stalls of the host" in METHODS.md.
# A measurement that fails does not stop the others, and makes the exit code 1.
set -euo pipefail
# No variable of the caller may become a setting, or stop a server as a misspelled one.
unset "${!CAIRNLOG_@}"
dir=$(realpath -e "${1:?usage: benches/run.sh DIR}")
cd "$(dirname "$0")/.."
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")

for program in nats-server redis-server postgres pgbench kcat wrk java javac; do
    command -v "$program" >/dev/null || { echo "run.sh: $program is not in PATH" >&2; exit 2; }
done
clients=${TEST_CLIENTS:-$target/clients}
[[ -d $clients ]] || .ci/clients "$clients" >&2
python=$clients/venv/bin/python
jars=${TEST_KAFKA_JARS:-$target/kafka-jars}
.ci/kafka-jars "$jars" >&2

# The server as it is packaged, and the libraries as cargo builds them for an embedder.
cargo build --locked --profile dist -p cairnlog
cargo build --locked --profile bench -p cairnlog-benches --features peers --bin compare --bin footprint --bin servers --bin limits --bin aged
cairnlog=$target/dist/cairnlog
programs=$target/release
server_options=(--cairnlog "$cairnlog" --dir "$dir")
on_one_core=(taskset -c "${DISK_CORE:-1}")

section() {
    sync
    printf '\n## %s (%s s)\n\n' "$1" "$SECONDS"
}

"$cairnlog" --version

status=0
set +e
trap 'status=1; echo "**Failed: line $LINENO of run.sh**"' ERR
# Some programs handle Ctrl-C themselves, after which bash would go on.
trap 'exit 130' INT

section "Cluster"
"$programs/servers" "${server_options[@]}" --rounds 5 --seconds 2 --headline benches/headline.svg
"${on_one_core[@]}" "$programs/servers" "${server_options[@]}" --rounds 5 --seconds 2 --only quorum-1x100 --target redis,probe

section "Engine"
"${on_one_core[@]}" "$programs/compare" --dir "$dir" --rounds 5 --seconds 2 --only trimmed-1x1k --only append-1x1k --only append-64x1k
"$programs/compare" --dir "$dir" --rounds 3 --seconds 1 --only append-8x1k --only tickets --only scan-warm

section "Small and idle logs"
"$programs/footprint" --dir "$dir" --rounds 5

section "Protocols"
"$programs/limits" "${server_options[@]}" --rounds 3 --seconds 1 --only records-single-3 --only records-batches-3
"$python" -B benches/kafka.py "$cairnlog" "$dir" --rounds 3

section "Beside Kafka"
"$python" -B benches/beside_kafka.py "$cairnlog" "$dir" --jars "$jars"

section "Partitions in a request"
"$python" -B benches/partitions.py "$cairnlog" "$dir"

section "Transactions"
"$python" -B benches/beside_kafka.py "$cairnlog" "$dir" --jars "$jars" --target cairnlog --target kafka \
    --only transactions-1 --only transactions-16
"$python" -B benches/aged_transactions.py "$cairnlog" "$dir"

section "Failover"
for _ in 1 2 3 4 5; do
    TMPDIR=$dir "$cairnlog" demo 2>&1 | grep '^RTO'
done
"$programs/limits" "${server_options[@]}" --rounds 3 --seconds 1 --only restart --only catch-up

section "An aged log"
"$programs/aged" "${server_options[@]}" --keep "$dir/aged-logs" --sizes new,full --rounds 5 --only 01 --only 04 --only 06
"$python" benches/aged.py "$cairnlog" "$dir/aged-logs/full-1/log" "$dir" --staging /dev/shm

trap - ERR
exit $status
