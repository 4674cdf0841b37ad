# shellcheck shell=bash
# Extends package.sh for pages whose examples run on the operator's machine, 10.0.0.100, and reach the nodes with `ssh` and `scp`.
# Each server has a network namespace of its own. So it can listen at 0.0.0.0, and treats the examples as remote clients.

# shellcheck source=cli/tests/programs/manual/package.sh
source "$CLONE/cli/tests/programs/manual/package.sh"

# Without a fixed MAC address, a bridge can change it when a machine is added.
ip link add switch address 02:00:00:00:00:01 type bridge
ip address add 10.0.0.100/24 dev switch
ip link set switch up

# new_machine N: connects machine N, and installs the package, which starts a single server.
new_machine() (
    on "$1"
    ip address delete "10.0.0.$1/32" dev lo
    mkdir -p "$machine/home" /etc/sysctl.d
    touch "$machine/network"
    unshare --net="$machine/network" ip link set lo up
    ip link add "port-$1" master switch up type veth peer name eth0 netns "$machine/network"
    nsenter --net="$machine/network" sh -ec "ip address add 10.0.0.$1/24 dev eth0; ip link set eth0 up"
    ssh "root@10.0.0.$1" 'systemctl start cairnlog'
)

# ssh root@10.0.0.N COMMAND...
ssh() (
    on "${1##*.}"
    shift
    cd "$machine/home" || exit
    unset CAIRNLOG_SERVER CAIRNLOG_TLS_DIR
    # These words precede the server's command: it gets its network, and takes its HTTP address from its settings.
    unit_variables+=(nsenter --net="$machine/network" env -u CAIRNLOG_HTTP)
    eval "$*"
)

# scp [-r] FILE... root@10.0.0.N:
scp() {
    local host=${!#%:}
    cp "${@:1:$#-1}" "$machines/${host##*.}/home"
}

# sysctl -p FILE: only checks the file, because its limits apply to the whole machine that runs the tests.
sysctl() {
    equal "$(cat "$2")" $'net.core.rmem_max = 8388608\nnet.core.wmem_max = 8388608'
}

# Prints the first fenced block after a heading of run/production.md.
production_step() {
    awk -v heading="## $1" '$0 == heading { found = 1 } found && /^```/ { if (inside++) exit; next } inside' "$CLONE/cli/docs/run/production.md"
}

# Sets up the cluster of run/production.md, for the pages that continue from it.
start_production() {
    local node
    for node in 1 2 3; do new_machine $node; done
    eval "$(production_step 'Create certificates and a token')"
    production_step 'Write the settings' >serve.toml
    eval "$(production_step 'Start the nodes')"
    rm serve.toml
    eval "$(production_step 'Connect the command line')"
}

# has_status NODE FILTER VALUE
has_status() {
    [[ $(curl -sf "http://10.0.0.$1:7480/status" | jq -c "$2") == "$3" ]]
}

# responds NODE TOKEN_FILE STREAM CODE: a request for the stream's tail gets that status code.
responds() {
    local url=https://10.0.0.$1:7480/v1/streams/$3/records/tail
    [[ $(curl -s -o /dev/null -w '%{http_code}' --cacert tls/ca/ca.pem -H "Authorization: Bearer $(cat "$2")" "$url") == "$4" ]]
}
