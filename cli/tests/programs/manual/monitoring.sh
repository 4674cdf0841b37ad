# shellcheck shell=bash
# Runs the examples of cli/docs/monitoring.md. tests/server/contract.rs checks the metrics and links in the alerting rules.

code alerts >prometheus.yml
cp "$CLONE/cli/packaging/alerts.yaml" .
needs promtool prometheus
promtool check config prometheus.yml

cairnlog serve --dir log 2>events &
eventually cairnlog ready
export CAIRNLOG_SERVER=127.0.0.1:7400
seq 100 | cairnlog append --stream orders --create
cairnlog stream commit orders --consumer mailer --next 60

has_metric() {
    curl -s http://127.0.0.1:7480/metrics >metrics && grep -qx "$1" metrics
}
eventually has_metric 'cairnlog_consumers_lag_records 40'
run consumer-lag

# `log_bytes` counts the whole first segment, although its records are much smaller.
has_metric "cairnlog_log_bytes $(stat --format %s log/00000000000000000001.seg)"
