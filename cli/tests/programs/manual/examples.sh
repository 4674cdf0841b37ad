# shellcheck shell=bash
# The functions with which the script of a page runs its examples. See tests/manual/mod.rs.
#
# An example is called SECTION.N: the anchor of its section, and its number among the fenced blocks of that section that are not
# `text`. `.1` may be left out. A `text` block after an example is its expected output.
#
# A script starts in an empty directory, and ends at its first failed command. Its processes are killed when it ends.

set -eo pipefail
PATH=$(dirname "$PROGRAM"):$PATH
for variable in $(compgen -e | grep -iE '^(CAIRNLOG_|AWS_)|_proxy$' | grep -v '^CAIRNLOG_BACKEND$'); do unset "$variable"; done
export TZ=UTC
if [[ -n ${TEST_CLIENTS:-} ]]; then
    PATH=$TEST_CLIENTS/venv/bin:$PATH
    ln -s "$TEST_CLIENTS/node_modules" ../node_modules
fi
trap 'echo "failed: ${BASH_SOURCE[0]##*/}:$LINENO: $BASH_COMMAND" >&2' ERR

fail() {
    echo "failed: $*" >&2
    exit 1
}

# needs PROGRAM PACKAGE: fails unless the program is installed.
needs() {
    command -v "$1" >/dev/null || fail "this test needs the program $1: install the package $2"
}

# Fails unless the libraries for Python and JavaScript are installed.
needs_clients() {
    [[ -n ${TEST_CLIENTS:-} ]] || fail "this test needs outside clients: run '.ci/clients DIR', and set TEST_CLIENTS=DIR"
}

needs ip iproute2
needs curl curl
needs jq jq
ip link set lo up

# equal ACTUAL EXPECTED
equal() {
    [[ $1 == "$2" ]] || fail "line ${BASH_LINENO[0]} got '$1' instead of '$2'"
}

# eventually COMMAND...: waits up to two minutes until the command succeeds.
eventually() {
    local deadline=$((SECONDS + 120))
    until "$@" >"$EXAMPLES/eventually" 2>&1; do
        ((SECONDS < deadline)) || fail "line ${BASH_LINENO[0]} waited in vain for: $* ($(cat "$EXAMPLES/eventually"))"
        sleep 0.1
    done
}

# Prints the path of an example's files without their ending, and marks the example as used.
example_files() {
    local name=$1
    [[ $name == *.* ]] || name=$name.1
    [[ -e $EXAMPLES/$name.code ]] || fail "the page has no example $name"
    touch "$EXAMPLES/$name.used"
    echo "$EXAMPLES/$name"
}

# code EXAMPLE: prints an example that the script uses as a file, such as a setting or a program that never ends.
code() {
    cat "$(example_files "$1").code"
}

# output EXAMPLE: prints what the example has printed.
output() {
    cat "$(example_files "$1").actual"
}

# elsewhere EXAMPLE FILE: another test runs this example. FILE is its path in the clone.
elsewhere() {
    example_files "$1" >/dev/null
    [[ -e $CLONE/$2 ]] || fail "there is no test $2"
}

# Masks what differs between runs: dates, timestamps, ids, and whatever the regular expression in VARIES matches.
masked() {
    sed -E -e 's/[0-9]{4}-[0-9]{2}-[0-9]{2}[T ][0-9:.]+( UTC|Z|[+-][0-9:]+)?/DATE/g' \
        -e 's/\b[0-9]{13}\b/TIME/g' -e 's/\b[0-9a-f]{32,}\b/ID/g' -e "s~${VARIES:-^\$}~~g" \
        -e 's/[[:space:]]+/ /g' -e 's/^ | $//g' -e '/^$/d' "$1"
}

# Checks that the example has printed each expected line, in order. It may print other lines too, such as the events of a server.
compare_output() {
    local files=$1 missing
    [[ -e $files.expected ]] || return 0
    missing=$(awk 'FILENAME == ARGV[1] { expected[count++] = $0; next }
        found < count && $0 == expected[found + 0] { found++ }
        END { if (found < count) print expected[found + 0] }' <(masked "$files.expected") <(masked "$files.actual"))
    [[ -z $missing ]] || fail "${files##*/} did not print '$missing', but:"$'\n'"$(cat "$files.actual")"
}

# run EXAMPLE: runs an example, and compares its output with that on the page. Shell examples run in this shell, so their variables,
# functions and background jobs remain. Every command has to succeed, unless EXITS lists the other exit codes: `EXITS="1 2" run ...`.
run() {
    local example_files example_exits=()
    example_files=$(example_files "$1")
    echo "running $1"
    case $(cat "$example_files.language") in
    sh)
        local previous_trap
        previous_trap=$(trap -p ERR)
        # As in a reader's shell, a failed command does not end the example.
        set +e +o pipefail
        trap 'example_exits+=($?)' ERR
        # shellcheck source=/dev/null
        source <(cat "$example_files.code" && echo true) >>"$example_files.actual" 2>&1
        trap - ERR
        eval "$previous_trap"
        set -eo pipefail
        ;;
    python)
        needs_clients
        python "$example_files.code" >>"$example_files.actual" 2>&1 || example_exits+=($?)
        ;;
    js)
        needs_clients
        cp "$example_files.code" example.mjs
        node example.mjs >>"$example_files.actual" 2>&1 || example_exits+=($?)
        ;;
    *) fail "$1 cannot be run: use it with \`code\`" ;;
    esac
    [[ ${example_exits[*]} == "${EXITS:-}" ]] \
        || fail "$1 had the exit codes '${example_exits[*]}' instead of '${EXITS:-}':"$'\n'"$(cat "$example_files.actual")"
    compare_output "$example_files"
}

# run_rust EXAMPLE MODULE: runs a Rust example, which that module of rust_examples.rs must contain.
run_rust() {
    local files
    files=$(example_files "$1")
    [[ $(tr -d '[:space:]' <"$CLONE/cli/tests/manual/rust_examples.rs") == *"mod$2{$(tr -d '[:space:]' <"$files.code")"* ]] \
        || fail "the module $2 of rust_examples.rs does not begin with the example $1"
    "$TEST_PROGRAM" --ignored --nocapture --exact "manual::rust_examples::$2::run" | tee "$files.actual"
    grep -q ' 1 passed' "$files.actual"
}
