# shellcheck shell=bash
# The examples of cli/docs/use/moving-from-kafka.md. A second server stands in for Kafka. kcat stands in for MirrorMaker, unless
# TEST_CONNECT_JARS has its jars, as the folder libs of Kafka 4 does.

needs kcat kcat

has_mirror_maker() {
    [[ -n ${TEST_CONNECT_JARS:-} ]] && compgen -G "$TEST_CONNECT_JARS/connect-mirror-*.jar" >/dev/null
}

connect-mirror-maker.sh() {
    if has_mirror_maker; then
        exec java -XX:TieredStopAtLevel=1 -cp "$TEST_CONNECT_JARS/*" org.apache.kafka.connect.mirror.MirrorMaker "$1"
    fi
    local from to partition
    from=$(sed -n 's/^kafka.bootstrap.servers=//p' "$1")
    to=$(sed -n 's/^cairnlog.bootstrap.servers=//p' "$1")
    kcat -b "$to" -L
    cairnlog topic create orders --partitions 3 --keep-for 30d
    for partition in 0 1 2; do
        kcat -b "$from" -C -t orders -p $partition -e -q -J \
            | jq -c '{key, data: .payload, timestamp: .ts, headers: [.headers]}' \
            | cairnlog append --input-format json --stream "$(stream_of $partition)"
    done
    exec sleep infinity
}

stream_of() {
    local name=orders~$1
    echo "${name%\~0}"
}

# records ADDRESS: prints the topic without its offsets.
records() {
    kcat -b "$1" -C -t orders -e -q -f '%p %T %k %h %s\n' | sort -s -k1,1
}

is_copied() {
    [[ $(cairnlog topic describe orders --format json | jq .records) == 900 ]]
}

has_translated_offset() {
    cairnlog stream info "$1" --format json | jq -e '.consumers[] | select(.name == "slow") | .next <= 200'
}

cairnlog serve --dir source --listen 127.0.0.1:7401 --http 127.0.0.1:7481 --kafka 127.0.0.1:19092 2>source.log &
cairnlog serve --dir my-log --kafka 127.0.0.1:9092 --kafka-compact 2>server.log &
disown -a
export CAIRNLOG_SERVER=127.0.0.1:7401
eventually curl -sf http://127.0.0.1:7480/readyz
eventually curl -sf http://127.0.0.1:7481/readyz
cairnlog topic create orders --partitions 3 --keep-for 30d
for partition in 0 1 2; do
    seq -f "key-$partition:order %g" 400 | kcat -b 127.0.0.1:19092 -P -t orders -p $partition -K: -H shop=eu
done
cairnlog topic trim orders --before 100
cairnlog group seek billing --topic orders --to end
cairnlog group seek slow --topic orders --to 300
export CAIRNLOG_SERVER=127.0.0.1:7400

run copy-the-records
eventually is_copied
equal "$(records 127.0.0.1:9092)" "$(records 127.0.0.1:19092)"
equal "$(cairnlog topic describe orders --format json | jq -c '[.retain_seconds, .streams[].first]')" '[2592000,0,0,0]'
if has_mirror_maker; then
    for partition in 0 1 2; do eventually has_translated_offset "$(stream_of $partition)"; done
    cairnlog group describe slow
fi

run switch-the-applications
run switch-the-applications.2
run switch-the-applications.3
equal "$(output switch-the-applications.3)" 'after the move'
