# shellcheck shell=bash
# The examples of cli/docs/run/consumers.md.

needs kcat kcat
cairnlog serve --dir my-log --kafka 127.0.0.1:9092 2>server.log &
eventually cairnlog ready
export CAIRNLOG_SERVER=127.0.0.1:7400

# fill STREAM OLD: appends 50 records, of which the first OLD have the timestamp of yesterday.
fill() {
    jq -nc --argjson old "$2" 'range(50) | {
        data: (if . == 10 then "total=NaN" else "total=\(.)" end),
        timestamp: ((now - if . < $old then 86400 else 0 end) * 1000 | floor)
    }' | cairnlog append --stream "$1" --input-format json
}
cairnlog topic create orders --partitions 2
fill orders 30
fill orders~1 8
cairnlog stream commit orders~0 --consumer billing --next 50
cairnlog stream commit orders~1 --consumer billing --next 10
cairnlog stream commit orders~0 --consumer mailer --next 48

# A member that never commits.
kcat -q -b 127.0.0.1:9092 -X client.id=billing-1 -X enable.auto.offset.store=false -G billing orders >consumed &
member=$!
has_state() {
    [[ $(cairnlog group list | awk '$1 == "billing" { print $2 }') == "$1" ]]
}
eventually has_state Stable

run find-the-stuck-group
VARIES='[0-9a-f]+-[0-9a-f]+\.[0-9]+|10\.0\.0\.21|127\.0\.0\.1' run see-its-members
run skip-a-poison-record.1
if cairnlog group seek billing --to end 2>refusal; then fail "a running group was moved"; fi
grep -q billing-1 refusal
kill $member
eventually has_state Empty
run skip-a-poison-record.2
equal "$(cairnlog read --stream skipped)" total=NaN

run reset-a-group-to-a-time
equal "$(cairnlog read --stream orders --consumer billing --count 1)" total=30
run delete-an-unused-group
equal "$(cairnlog group list | awk 'NR > 1 { print $1 }')" billing

has_metric() {
    curl -s http://127.0.0.1:7480/metrics >metrics && grep -qx "$1" metrics
}
eventually has_metric 'cairnlog_consumers_lag_records 62'
eventually has_metric 'cairnlog_group_lag_records{group="billing"} 62'
run consumer-lag
