# shellcheck shell=bash
# The examples of cli/docs/keys.md.

run keep-the-last-record-of-each-key.1
is_cleaned() { [[ $(cairnlog stream info prices --format json | jq .removed_records) == 999 ]]; }
eventually is_cleaned
run keep-the-last-record-of-each-key.2
