# shellcheck shell=bash
# Extends package.sh for scripts that cause a failure, and then follow a page.

# shellcheck source=cli/tests/programs/manual/package.sh
source "$CLONE/cli/tests/programs/manual/package.sh"

# has_logged EVENT
has_logged() {
    grep -q " $1: " <(journalctl)
}

# has_members LIST: whether the node of this machine is ready, and has these members.
has_members() {
    curl -s "http://$CAIRNLOG_HTTP/status" | jq --exit-status ".ready and .members == $1"
}

# has_committed LSN
has_committed() {
    curl -s "http://$CAIRNLOG_HTTP/status" | jq --exit-status ".commit_lsn == $1"
}

# kill_nodes NODE...
kill_nodes() {
    local node
    for node in "$@"; do
        on "$node"
        systemctl kill cairnlog
    done
}
