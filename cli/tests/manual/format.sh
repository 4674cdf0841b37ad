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

# A file of version 1 covers only the bodies, and one of version 2 also the envelopes.
echo '{"key":"Ada","data":"1"}' | cairnlog append --dir log --stream payments --input-format json
for file in payments.txt whole.txt; do
    cairnlog digest --dir log --stream payments --file $file
    verdicts=$(cairnlog read --dir log --stream payments --format json | python3 check_digests.py $file | cut -d ' ' -f 4 | sort -u)
    equal "$verdicts" whole
done
grep -q '^cairnlog-digests 2 ' whole.txt
