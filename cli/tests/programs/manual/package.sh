# shellcheck shell=bash
# Stands in for machines with the Debian package, for pages whose examples use `systemctl`. A script sources this file first:
#
#   source "$CLONE/cli/tests/programs/manual/package.sh"
#   start_cluster 3        # or `on 1; systemctl start cairnlog` for a single server with the settings of the package
#   on 2                   # the following commands and examples run on machine 2
#   configure 'pack = true'
#
# Machine N has the address 10.0.0.N, and its own /etc/cairnlog and /var/lib/cairnlog. All machines share /srv and the working directory.
# They also share one loopback interface, so machine N serves HTTP at 127.0.0.N:7480, and CAIRNLOG_HTTP points there.

# The mounts below hide system directories. `unshare --pid --mount-proc` makes them private, and then process 1 is this script's parent.
[[ $PPID == 1 && $(cat /proc/1/comm) == timeout ]] || fail "package.sh needs the namespaces that tests/manual/mod.rs creates"
[[ $(findmnt --noheadings --output PROPAGATION /) == private ]] || fail "the mounts of this script are not private"

machines=$(dirname "$EXAMPLES")/machines
mkdir -p "$machines"/{etc,lib/cairnlog,srv}
touch "$machines/lib/cairnlog-program"
cp -a /etc/. "$machines/etc"
mkdir -p "$machines/etc/cairnlog"
mount --bind "$machines/etc" /etc
mount --bind "$machines/lib" /var/lib
mount --bind "$machines/srv" /srv
chmod 755 /etc /var/lib /srv

service_user=7400
chown $service_user:$service_user /var/lib/cairnlog
sed -i '/^cairnlog:/d' /etc/passwd /etc/group
echo "cairnlog:x:$service_user:$service_user::/var/lib/cairnlog:/usr/sbin/nologin" >>/etc/passwd
echo "cairnlog:x:$service_user:" >>/etc/group

# Prints what the servers have logged, if the script fails.
print_journals() {
    (($? == 0)) || tail --verbose --lines 20 "$machines"/*/journal >&2
}
trap print_journals EXIT

# The variables, and any wrapper, with which servers start.
unit_variables=()

# Succeeds if the server of this machine has compaction on.
compacts() {
    [[ $(curl -s "http://$CAIRNLOG_HTTP/status" | jq .compaction.on) == true ]]
}

# on N: selects the machine for the following commands. The first call for a machine installs the package, but does not start it.
on() {
    machine=$machines/$1
    if [[ ! -d $machine ]]; then
        install -D -m 644 "$CLONE/cli/packaging/serve.toml" "$machine/etc/serve.toml"
        install -d -o cairnlog -g cairnlog -m 750 "$machine/lib"
        touch "$machine/journal"
        use_program "$PROGRAM"
        ip address add "10.0.0.$1/32" dev lo
    fi
    if mountpoint --quiet /etc/cairnlog; then umount --recursive /etc/cairnlog /var/lib/cairnlog; fi
    mount --rbind "$machine/etc" /etc/cairnlog
    mount --rbind "$machine/lib" /var/lib/cairnlog
    export CAIRNLOG_HTTP=127.0.0.$1:7480
}

# use_program FILE: the service of this machine runs that program from its next start on, as after an upgrade or a downgrade.
use_program() {
    ln -sf "$(realpath "$1")" "$machine/program"
}

# configure 'KEY = VALUE'...: adds settings of this machine, or replaces them. An argument may have several lines.
configure() {
    local setting
    while read -r setting; do
        unconfigure "${setting%% *}"
        echo "$setting" >>/etc/cairnlog/serve.toml
    done < <(printf '%s\n' "$@" | grep ' = ')
}

# unconfigure KEY: removes a setting of this machine.
unconfigure() {
    sed -i "/^$1 = /d" /etc/cairnlog/serve.toml
}

# Replaces this process by the server, started as the unit does. Its own mounts keep the directories of its machine.
exec_server() {
    # shellcheck disable=SC2016
    exec env -i PATH="$PATH" CAIRNLOG_HTTP="$CAIRNLOG_HTTP" ${CAIRNLOG_BACKEND:+CAIRNLOG_BACKEND="$CAIRNLOG_BACKEND"} \
        "${unit_variables[@]}" unshare --mount bash -ec '
            echo $$ >"$0/pid"
            mount --bind "$0/program" /var/lib/cairnlog-program
            cd / && umask 027
            exec setpriv --reuid cairnlog --regid cairnlog --keep-groups /var/lib/cairnlog-program serve --config /etc/cairnlog/serve.toml
        ' "$machine"
}

run_service() {
    local code=0
    (exec_server) || code=$?
    echo $code >"$machine/exit"
}

service_has_started_or_exited() {
    [[ -e $machine/exit ]] || grep -q ' serving: ' "$machine/journal"
}

# systemctl start|stop|restart|kill|is-active cairnlog. As with `Type=notify`, `start` returns when the server listens.
# `kill` sends SIGKILL, and nothing restarts the server.
systemctl() {
    case "$*" in
    "is-active cairnlog") [[ -e $machine/pid && ! -e $machine/exit ]] ;;
    "start cairnlog")
        if systemctl is-active cairnlog; then return 0; fi
        rm -f "$machine/pid" "$machine/exit"
        : >"$machine/journal"
        # The subshell keeps the server out of the jobs of this shell, which examples may wait for.
        (run_service </dev/null >>"$machine/journal" 2>&1 &)
        eventually service_has_started_or_exited
        systemctl is-active cairnlog
        ;;
    "stop cairnlog") stop_service TERM ;;
    "kill cairnlog") stop_service KILL ;;
    "restart cairnlog") systemctl stop cairnlog && systemctl start cairnlog ;;
    *) fail "package.sh does not support: systemctl $*" ;;
    esac
}

# stop_service SIGNAL
stop_service() {
    systemctl is-active cairnlog || return 0
    kill -s "$1" "$(cat "$machine/pid")"
    eventually test -e "$machine/exit"
}

# Prints the events of this machine's server since its last start, whatever the arguments are.
journalctl() {
    cat "$machine/journal"
}

# join_cluster N PEERS: selects machine N, and configures it as node N with the certificates in tls/node-N. PEERS is a list in TOML.
join_cluster() {
    on "$1"
    install -d -o cairnlog -m 700 /etc/cairnlog/tls
    install -o cairnlog -m 600 "tls/node-$1"/* /etc/cairnlog/tls
    configure "node_id = $1" "peer = $2" 'tls_dir = "/etc/cairnlog/tls"'
}

# start_cluster NODES ['KEY = VALUE'...]: starts a cluster with these settings, waits until it is ready, and selects machine 1.
# It creates missing certificates in `tls`, and exports the variables with which commands find the cluster.
start_cluster() {
    local nodes=$1 node peers=() servers=()
    shift
    [[ -d tls/node-$nodes ]] || cairnlog cert create --out tls --nodes "$nodes"
    for node in $(seq "$nodes"); do
        peers+=("\"$node=10.0.0.$node:7400\"")
        servers+=("10.0.0.$node:7400")
    done
    for node in $(seq "$nodes"); do
        join_cluster "$node" "[$(IFS=, && echo "${peers[*]}")]"
        configure "$@"
        systemctl start cairnlog
    done
    CAIRNLOG_SERVER=$(IFS=, && echo "${servers[*]}")
    export CAIRNLOG_SERVER CAIRNLOG_TLS_DIR=/etc/cairnlog/tls
    for node in $(seq "$nodes" -1 1); do
        on "$node"
        eventually cairnlog ready --all-logs
    done
}

# remove_all_logs: stops the servers of all machines, and resets their directories and settings, so that a new cluster can start.
remove_all_logs() {
    local directory
    for directory in "$machines"/[0-9]*; do
        on "${directory##*/}"
        systemctl kill cairnlog
        rm -rf "${machine:?}"/lib/*
        cp "$CLONE/cli/packaging/serve.toml" "$machine/etc/serve.toml"
    done
}

# set_local_time HH:MM: selects a time zone in which that minute begins now, for examples with a time of day.
# Records that were appended before the call are earlier than that time, and records that are appended after it are not.
set_local_time() {
    local start=$(($(date +%s) + 1)) offset
    until (($(date +%s) >= start)); do sleep 0.1; done
    offset=$(($(date --utc --date "$1" +%s) - start))
    TZ=$(date --utc --date "@$(((offset + 86400) % 86400))" +LOCAL-%T)
}
