# shellcheck shell=bash
# Runs the examples of cli/docs/reference/backups.md.

# shellcheck source=cli/tests/programs/manual/package.sh
source "$CLONE/cli/tests/programs/manual/package.sh"

# Small segments give the backup several objects, of which one is damaged below.
seq 50000 | cairnlog append --dir original --segment-bytes 256KiB
cairnlog backup --dir original --to /srv/backup
# Objects are written concurrently, so only their names have the order. Parity would repair a sealed segment.
newest_object=$(printf '%s\n' /srv/backup/segments/* | tail -n 1)
dd if=/dev/urandom of="$newest_object" bs=4096 count=1 conv=notrunc status=none
EXITS=1 run corruption-in-a-backup
output corruption-in-a-backup | grep '^lost '

# The writer keeps the log open during the copy.
mkfifo input
cairnlog append --dir log <input &
exec 3>input
seq 1000 >&3
has_all_records() {
    [[ $(cairnlog read --dir log | tail -n 1) == 1000 ]]
}
eventually has_all_records
run copy-the-files-yourself
equal "$(cairnlog read --dir copy)" "$(seq 1000)"
