#!/bin/sh
# Builds and runs the benchmarks `servers` and `limits`, and prints their tables.
#
#   benches/servers.sh [servers|limits] [--dir DIR] [--rounds N] [--seconds N] [--only NAME]
#
# Without a name, it runs both. All options are passed on; --help lists them.
#
# `servers` needs NATS 2.10 or later (Debian 13 has it), Redis and PostgreSQL. `limits` needs wrk. On Debian, as root,
# this script installs missing packages. Otherwise the table shows what is left out. The packages start no services and
# create no database: the benchmark starts its own servers in its own directory, and removes both.
# Servers in PATH come first. Put the newest releases there: Debian's are older, and can be much slower.
set -eu

here=$(pwd)
root=$(cd "$(dirname "$0")/.." && pwd)

say() {
    echo "servers.sh: $*" >&2
}

# With this file, Debian packages start no services. An existing file is not changed.
policy=/usr/sbin/policy-rc.d
made_policy=
# With this file, the package postgresql creates no database cluster.
cluster=/etc/postgresql-common/createcluster.d/cairnlog-benches.conf
made_cluster=

clean_up() {
    [ -z "$made_policy" ] || rm -f "$policy"
    if [ -n "$made_cluster" ]; then
        rm -f "$cluster"
        rmdir "$(dirname "$cluster")" 2>/dev/null || true
    fi
}
trap clean_up EXIT
trap 'exit 130' INT TERM

missing() {
    case $tables in *limits) command -v wrk >/dev/null || echo wrk ;; esac
    [ "$tables" != limits ] || return 0
    command -v nats-server >/dev/null || echo nats-server
    command -v redis-server >/dev/null && command -v redis-cli >/dev/null || echo redis-server
    if command -v postgres >/dev/null; then
        # Root runs the server as the user postgres, which this package creates.
        [ "$(id -u)" -ne 0 ] || id postgres >/dev/null 2>&1 || echo postgresql-common
    else
        ls /usr/lib/postgresql/*/bin/postgres >/dev/null 2>&1 || echo postgresql
    fi
}

install_missing() {
    wanted=$(missing)
    [ -n "$wanted" ] || return 0
    if ! command -v apt-get >/dev/null || [ "$(id -u)" -ne 0 ]; then
        say "not installed (only root on Debian can install them here): $(echo "$wanted" | tr '\n' ' ')"
        return 0
    fi
    if [ ! -e "$policy" ]; then
        made_policy=yes
        printf '#!/bin/sh\nexit 101\n' >"$policy"
        chmod 755 "$policy"
    fi
    if [ ! -e "$cluster" ]; then
        made_cluster=yes
        mkdir -p "$(dirname "$cluster")"
        echo 'create_main_cluster = false' >"$cluster"
    fi
    apt-get update >&2 || say "apt-get update failed"
    # One by one, so that one failure does not affect the other packages.
    for package in $wanted; do
        DEBIAN_FRONTEND=noninteractive apt-get install -y --no-install-recommends "$package" >&2 ||
            say "cannot install $package"
    done
    clean_up
    made_policy=
    made_cluster=
}

# Prints /var/tmp if --dir is not set and the user postgres has no access to the current directory.
default_dir() {
    for argument in "$@"; do
        case $argument in --dir | --dir=*) return 0 ;; esac
    done
    if [ "$(id -u)" -eq 0 ] && id postgres >/dev/null 2>&1 &&
        ! setpriv --reuid postgres --regid postgres --init-groups test -x "$here"; then
        say "the user postgres has no access to $here: using /var/tmp; --dir chooses another directory"
        echo /var/tmp
    fi
}

tables="servers limits"
case ${1:-} in
servers | limits)
    tables=$1
    shift
    ;;
esac
install_missing
cd "$root"
cargo build --profile dist --locked -p cairnlog -p cairnlog-benches \
    --bin cairnlog --bin servers --bin limits >&2
target=$(cargo metadata --format-version 1 --no-deps --locked |
    sed 's/.*"target_directory":"\([^"]*\)".*/\1/')
cd "$here"
dir=$(default_dir "$@")
# The programs remove their files themselves, also on signals.
code=0
for table in $tables; do
    "$target/dist/$table" ${dir:+--dir "$dir"} "$@" || code=$?
    # Stopped by a signal: skip the other program.
    [ "$code" -ne 130 ] || break
done
exit "$code"
