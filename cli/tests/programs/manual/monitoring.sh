# shellcheck shell=bash
# Runs the examples of cli/docs/monitoring.md. tests/server/contract.rs checks the metrics and links in the alerting rules.

code alerts >prometheus.yml
cp "$CLONE/cli/packaging/alerts.yaml" .
needs promtool prometheus
promtool check config prometheus.yml
promtool test rules "$CLONE/cli/tests/programs/manual/lag-alert.yaml"

# Some panels of the dashboard need a follower and a backup.
cairnlog cert dev --out tls --nodes 2
cluster=(--peer "1=127.0.0.1:7400 2=127.0.0.1:7401" --backup-to backup)
cairnlog serve --dir log --tls-dir tls/node-1 "${cluster[@]}" 2>events &
cairnlog serve --dir log-2 --node-id 2 --http 127.0.0.1:7481 --tls-dir tls/node-2 "${cluster[@]}" 2>events-2 &

needs prometheus prometheus
sed -i -e 's/15s/1s/' -e 's/"127.0.0.1:7480"/&, "127.0.0.1:7481"/' prometheus.yml
prometheus --config.file prometheus.yml --storage.tsdb.path series --web.listen-address 127.0.0.1:9090 2>prometheus.log &

eventually cairnlog ready
export CAIRNLOG_SERVER=127.0.0.1:7400 CAIRNLOG_TLS_DIR=tls/client
seq 100 | cairnlog append --stream orders --create
cairnlog stream commit orders --consumer mailer --next 60

has_metric() {
    curl -s http://127.0.0.1:7480/metrics >metrics && grep -qx "$1" metrics
}
eventually has_metric 'cairnlog_consumers_lag_records 40'
run consumer-lag

# `log_bytes` counts the whole first segment, although its records are much smaller.
has_metric "cairnlog_log_bytes $(stat --format %s log/00000000000000000001.seg)"

# returns QUERY CONDITION: Prometheus has at least one value for the query, and each meets the condition of jq.
returns() {
    curl -s http://127.0.0.1:9090/api/v1/query --data-urlencode "query=$1" >result
    cat result
    jq -en "input.data.result | length > 0 and all(.[].value[1]; $2)" result
}
# A latency needs an append between two scrapes.
eventually returns 'count(cairnlog_connections{frontend="native"})' '. == "2"'
echo more | cairnlog append --stream other --create

# Every query of the dashboard has data. Its variables are replaced as by Grafana.
jq -r '{job: "cairnlog", instance: ".*", __rate_interval: "10m", __range: "1h"} as $variables
    | .panels[].targets[]?.expr | gsub("[$](?<name>[a-z_]+)"; $variables[.name])' "$CLONE/cli/packaging/dashboard.json" >queries
test -s queries
while read -r query; do
    eventually returns "$query" 'test("^[0-9]")'
done <queries
# Both nodes report the lag, and it counts once.
eventually returns 'sum(cairnlog_consumers_lag_records)' '. == "80"'
returns "$(grep consumers_lag_records queries)" '. == "40"'

# Prometheus can evaluate each alert on these series.
sed -n 's/^ *expr: //p' alerts.yaml | while read -r query; do
    curl -sS --fail-with-body http://127.0.0.1:9090/api/v1/query --data-urlencode "query=$query"
done
