# shellcheck shell=bash
# The examples of cli/docs/advanced/erasure.md, on a single server from the Debian package.

# shellcheck source=cli/tests/programs/manual/package.sh
source "$CLONE/cli/tests/programs/manual/package.sh"
on 1
systemctl start cairnlog
eventually cairnlog ready

export CAIRNLOG_SERVER=127.0.0.1:7400
echo stays | cairnlog append --stream customers/41 --create
echo goes | cairnlog append --stream customers/42 --create
run erase-a-customer
equal "$(cairnlog read --stream customers/41)" stays
equal "$(cairnlog read | grep -c 'goes\|customers/42')" 0
printf '{"key": "%s", "data": "%s"}\n' 41 stays 42 goes |
    cairnlog append --stream addresses --create --input-format json
run erase-a-key
equal "$(cairnlog read --stream addresses)" stays

echo recent | cairnlog append --stream customers/43 --create
cairnlog stream delete customers/43
run keep-restore-points
equal "$(cairnlog read | grep -c '^recent$')" 1
