# shellcheck shell=bash
# Runs the examples of cli/docs/run/upgrade.md on a cluster of three nodes of the last release.

# shellcheck source=cli/tests/programs/manual/package.sh
source "$CLONE/cli/tests/programs/manual/package.sh"

needs dpkg-deb dpkg
[[ -n ${RELEASED_CAIRNLOG:-} ]] || fail "this test needs the last release: run '.ci/released FILE', and set RELEASED_CAIRNLOG=FILE"

# build_package PROGRAM: the package has only a link to the program. `.ci/install` tests the real one.
build_package() {
    install -d -m 755 package/DEBIAN package/usr/bin
    ln -sf "$1" package/usr/bin/cairnlog
    printf '%s\n' 'Package: cairnlog' 'Version: 1' 'Architecture: all' 'Maintainer: none' 'Description: a stand-in' >package/DEBIAN/control
    dpkg-deb --build package cairnlog.deb
}

# apt install FILE
apt() {
    dpkg-deb --extract "$2" installed && use_program installed/usr/bin/cairnlog && systemctl restart cairnlog
}

# all_nodes_run PROGRAM
all_nodes_run() {
    [[ $(cairnlog status | grep -E '^ *[1-3] ' | grep -cF " $("$1" --version | cut -d ' ' -f 2)") == 3 ]]
}

# roll_out PROGRAM
roll_out() {
    build_package "$1"
    for node in 1 2 3; do
        on $node
        eventually cairnlog ready --all-logs
        run rolling-upgrade.1
    done
    for node in 1 2 3; do
        on $node
        if [[ $1 == "$PROGRAM" ]]; then
            run rolling-upgrade.2
        else
            # A downgrade asks the installed program.
            eval "$(code rolling-upgrade.2 | sed 's,^unpacked/usr/bin/,,')"
        fi
        echo $node | cairnlog append --stream orders/eu
    done
    eventually all_nodes_run "$1"
    run rolling-upgrade.3
}

for node in 1 2 3; do
    on $node
    use_program "$RELEASED_CAIRNLOG"
done
start_cluster 3 "$(code keep-the-way-back)"
echo 0 | cairnlog append --stream orders/eu --create

roll_out "$PROGRAM"
cairnlog stream create prices --keep-last-per-key
roll_out "$RELEASED_CAIRNLOG"
equal "$(cairnlog read --stream orders/eu | xargs)" '0 1 2 3 1 2 3'
