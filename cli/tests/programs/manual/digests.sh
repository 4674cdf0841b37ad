# shellcheck shell=bash
# The examples of cli/docs/advanced/digests.md.

run record-a-digest
cairnlog verify --dir log --against payments.txt
EXITS=1 run verify-the-records
