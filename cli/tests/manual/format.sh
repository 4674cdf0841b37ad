# shellcheck shell=bash
# engine/FORMAT.md. Its program accepts a digest file, and detects a replaced record.

printf '50 to Bob\n100 to Ada\n' | cairnlog append --dir log --stream payments --create
cairnlog digest --dir log --stream payments --file payments.txt
code digest-files.1 >check_digests.py
run digest-files.2

echo '7 to Eve' | cairnlog append --dir log --stream payments
cairnlog digest --dir log --stream payments --file payments.txt
cairnlog read --dir log --stream payments --format json >records.json
verdicts=$(sed 's/100 to Ada/900 to Ada/' records.json | python3 check_digests.py payments.txt | cut -d ' ' -f 4)
equal "$verdicts" $'changed\nwhole'
