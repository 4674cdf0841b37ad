# shellcheck shell=bash
# The examples of cli/docs/compaction.md, on a single server from the Debian package.

# shellcheck source=cli/tests/programs/manual/package.sh
source "$CLONE/cli/tests/programs/manual/package.sh"
on 1
systemctl start cairnlog
eventually cairnlog ready

server=(--server 127.0.0.1:7400)
echo stays | cairnlog append "${server[@]}" --stream customers/41 --create
echo goes | cairnlog append "${server[@]}" --stream customers/42 --create
run free-space-now
grep -q 'done$' <(output free-space-now)
run erase-a-customer
equal "$(cairnlog read "${server[@]}" --stream customers/41)" stays
equal "$(cairnlog read "${server[@]}" | grep -c 'goes\|customers/42')" 0
printf '{"key": "%s", "data": "%s"}\n' 41 stays 42 goes |
    cairnlog append "${server[@]}" --stream addresses --create --input-format json
run erase-a-key
equal "$(cairnlog read "${server[@]}" --stream addresses)" stays
