#!/usr/bin/env bash
# Measures streams over HTTP beside the servers of the crates `durable-streams`, `s2-lite` and `ursula`, which it installs in DIR/peers.
#
#   benches/http.sh DIR [ROUNDS] [SECONDS]
#
# BESIDE=PATH also measures another build of cairnlog on one node.
# Needs wrk, curl and Node.js. DIR is on the disk to measure. All servers are its own, and end with it.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
mkdir -p "$1" && cd "$1"
rounds=${2:-7} seconds=${3:-4}
own=${CAIRNLOG:-$here/../target/dist/cairnlog}
[[ -x $own ]] || cargo build --profile dist --locked -p cairnlog --manifest-path "$here/../Cargo.toml"
[[ -x peers/bin/ursula ]] || cargo install --locked --root peers durable-streams@0.1.5 s2-lite@0.43.4 ursula@0.11.5

data=$(mktemp -d -p .)
stop() { jobs -p | xargs -r kill 2>/dev/null || true; wait; }
trap 'stop; rm -rf "$data"' EXIT
start() { "$@" >> "$data/log" 2>&1 & }
ready() { curl -s -o "$data/ready" --retry 20 --retry-connrefused --retry-delay 1 "$1"; }
create() { curl -s -o "$data/created" -X PUT -H 'Content-Type: application/octet-stream' "$1"; }
create_json() { curl -s -o "$data/created" -X PUT "$1"; }
load() { wrk -t1 -c128 -d"${seconds}s" -s "$here/http.lua" "$1" -- "$2" "$3" | grep '^rate'; }
# Runs a load on the server whose process id is the first argument, and adds its CPU time for an append: of the busiest thread, and of all.
load_of() {
    cpu "$1" > "$data/before"
    line=$(load "$2" "$3" "$4")
    cpu "$1" | awk -v line="$line" '
        NR == FNR { before[$1] = $2; next }
        { ns = $2 - before[$1]; all += ns; if (ns > most) most = ns }
        END { words = split(line, part); appends = part[words]
              printf "%s busiest_us %.1f all_us %.1f\n", line, most / appends / 1000, all / appends / 1000 }' "$data/before" -
}
# The nanoseconds of each thread. One may end meanwhile.
cpu() { grep -s . /proc/"$1"/task/*/schedstat | tr : ' ' || true; }

echo "== durable appends of 100 B, 128 connections, one node"
start "$own" serve --dir "$data/own" --listen 127.0.0.1:27600 --http 127.0.0.1:27610
own_pid=$!
if [[ -n ${BESIDE:-} ]]; then
    start "$BESIDE" serve --dir "$data/beside" --listen 127.0.0.1:27640 --http 127.0.0.1:27650
    beside_pid=$!
    ready http://127.0.0.1:27650/readyz; create_json http://127.0.0.1:27650/v1/streams/json; create http://127.0.0.1:27650/v1/stream/a
fi
start peers/bin/durable-streams-server --port 27620 --data-dir "$data/peer"
mkdir "$data/s2"
start peers/bin/server --local-root "$data/s2" --port 27630
# One node with its log on the disk, and one with its default settings, which keeps everything in memory.
cat > "$data/ursula.toml" << END
[server]
listen = "127.0.0.1:27660"
admin_listen = "127.0.0.1:27661"
cluster_id = "benches"
[raft]
node_id = 1
[raft.wal]
path = "$PWD/$data/ursula"
fsync = "always"
[[raft.peers]]
node_id = 1
url = "http://127.0.0.1:27660"
END
start peers/bin/ursula server --config "$data/ursula.toml"
start peers/bin/ursula server --preset default
ready http://127.0.0.1:27610/readyz; ready http://127.0.0.1:27620/; ready http://127.0.0.1:27630/health
for port in 27660 4437; do ready http://127.0.0.1:$port/readyz; create http://127.0.0.1:$port/benches; create http://127.0.0.1:$port/benches/a; done
create_json http://127.0.0.1:27610/v1/streams/json
create http://127.0.0.1:27610/v1/stream/a
create http://127.0.0.1:27620/a
curl -s -o "$data/basin" -H 'Content-Type: application/json' http://127.0.0.1:27630/v1/basins \
    -d '{"basin": "benches-http", "config": {"create_stream_on_append": true}}'
for _ in $(seq "$rounds"); do
    echo "/v1/streams/ of"
    echo "cairnlog         $(load_of "$own_pid" http://127.0.0.1:27610 /v1/streams/json/records records)"
    [[ -z ${BESIDE:-} ]] || echo "beside           $(load_of "$beside_pid" http://127.0.0.1:27650 /v1/streams/json/records records)"
    echo "s2-lite          $(load http://127.0.0.1:27630 /v1/streams/a/records s2-lite)"
    echo "Durable Streams of"
    echo "cairnlog         $(load_of "$own_pid" http://127.0.0.1:27610 /v1/stream/a plain)"
    [[ -z ${BESIDE:-} ]] || echo "beside           $(load_of "$beside_pid" http://127.0.0.1:27650 /v1/stream/a plain)"
    echo "durable-streams  $(load http://127.0.0.1:27620 /a plain)"
    echo "ursula           $(load http://127.0.0.1:27660 /benches/a plain)"
    echo "ursula in memory $(load http://127.0.0.1:4437 /benches/a plain)"
done

echo "== one client reads 256 MiB"
create http://127.0.0.1:27610/v1/stream/long
head -c 1M /dev/zero > "$data/piece"
for _ in $(seq 256); do
    curl -s -H 'Content-Type: application/octet-stream' --data-binary @"$data/piece" http://127.0.0.1:27610/v1/stream/long
done
for _ in $(seq "$rounds"); do
    offset=-1 begun=$(date +%s%N)
    while [[ -n $offset ]]; do
        curl -s -D "$data/head" -o /dev/null "http://127.0.0.1:27610/v1/stream/long?offset=$offset"
        offset=$(sed -n 's/^stream-next-offset: \([0-9_]*\).*/\1/p' "$data/head")
        ! grep -q '^stream-up-to-date' "$data/head" || offset=
    done
    echo "$((268435456 * 1000 / ($(date +%s%N) - begun))) MB/s"
done

echo "== from an append to 1,000 live readers, one node"
for _ in $(seq "$rounds"); do
    node "$here/http-live.mjs" http://127.0.0.1:27610 http://127.0.0.1:27610 1000 "$own_pid"
done
stop

echo "== three nodes: appends at quorum, through the leader and through a follower"
peers="1=127.0.0.1:27601 2=127.0.0.1:27602 3=127.0.0.1:27603"
for n in 1 2 3; do start "$own" serve --dir "$data/$n" --node-id $n --http 127.0.0.1:2761$n --peer "$peers"; done
for n in 1 2 3; do ready http://127.0.0.1:2761$n/readyz; done
leader=$(curl -s http://127.0.0.1:27611/status | sed 's/.*"leader":\([0-9]\).*/\1/')
follower=$((leader % 3 + 1))
create_json "http://127.0.0.1:2761$leader/v1/streams/json"
create "http://127.0.0.1:2761$leader/v1/stream/a"
for _ in $(seq "$rounds"); do
    echo "/v1/streams/ leader    $(load "http://127.0.0.1:2761$leader" /v1/streams/json/records records)"
    echo "/v1/streams/ follower  $(load "http://127.0.0.1:2761$follower" /v1/streams/json/records records)"
    echo "/v1/stream/  leader    $(load "http://127.0.0.1:2761$leader" /v1/stream/a plain)"
    echo "/v1/stream/  follower  $(load "http://127.0.0.1:2761$follower" /v1/stream/a plain)"
done

echo "== from an append to a live reader, at the leader and at a follower"
for _ in $(seq "$rounds"); do
    echo "leader    $(node "$here/http-live.mjs" "http://127.0.0.1:2761$leader" "http://127.0.0.1:2761$leader")"
    echo "follower  $(node "$here/http-live.mjs" "http://127.0.0.1:2761$leader" "http://127.0.0.1:2761$follower")"
done
