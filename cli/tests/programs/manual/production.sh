# shellcheck shell=bash
# The examples of cli/docs/run/production.md.

# shellcheck source=cli/tests/programs/manual/remote.sh
source "$CLONE/cli/tests/programs/manual/remote.sh"
needs kcat kcat
needs prometheus prometheus

# The page links to the job of run/monitor.md, which must work on this cluster without a token.
awk '/^```yaml/ { inside = 1; next } inside && /^```/ { exit } inside' "$CLONE/cli/docs/run/monitor.md" | sed 's/15s/1s/' >prometheus.yml
cp "$CLONE/cli/packaging/alerts.yaml" .
prometheus --config.file prometheus.yml --storage.tsdb.path series --web.listen-address 127.0.0.1:9090 2>prometheus.log &

for node in 1 2 3; do new_machine $node; done
run create-certificates-and-a-token
code write-the-settings >serve.toml
run start-the-nodes
run connect-the-command-line
for node in 1 2 3; do eventually has_status $node '[.members, .compaction.on, .problems]' '[[1,2,3],true,[]]'; done

now_ms=$(date +%s%3N)
run connect-an-application
responds 1 shop.token payments 403
responds 1 <(echo wrong) orders%2Feu 401

backup_is_recent() {
    cairnlog backup list --from /srv/backup --format json | jq -en "input.complete_until_ms > $now_ms"
}
eventually backup_is_recent
run check-the-backup

scrapes_all_nodes() {
    curl -s http://127.0.0.1:9090/api/v1/query --data-urlencode 'query=sum(up{job="cairnlog"})' | jq -en 'input.data.result[0].value[1] == "3"'
}
eventually scrapes_all_nodes
curl -s http://127.0.0.1:9090/api/v1/rules | jq -en 'any(input.data.groups[].rules[]; .name == "CairnlogDown")'
