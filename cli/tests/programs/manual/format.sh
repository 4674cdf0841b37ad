# shellcheck shell=bash
# engine/FORMAT.md. Its program accepts a digest file, and detects a replaced record.

needs python3 python3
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
head -n 1 payments.txt | sed 's/digests 2/digests 1/' >bodies.txt
echo '{"key":"Ada","data":"1"}' | cairnlog append --dir log --stream payments --input-format json
for file in bodies.txt whole.txt; do
    cairnlog digest --dir log --stream payments --file $file
    verdicts=$(cairnlog read --dir log --stream payments --format json | python3 check_digests.py $file | cut -d ' ' -f 4 | sort -u)
    equal "$verdicts" whole
done
grep -q '^cairnlog-digests 2 ' whole.txt

# Version 3 leaves out operations, but not a record that looks like one.
echo '{"operation":"delete","stream":"payments"}' | cairnlog append --dir log
cairnlog digest --dir log --file plain.txt
grep -q '^cairnlog-digests 3 ' plain.txt
cairnlog read --dir log --format json >records.json
equal "$(python3 check_digests.py plain.txt <records.json | cut -d ' ' -f 4)" whole
equal "$(grep -v '"operation":true' records.json | python3 check_digests.py plain.txt | cut -d ' ' -f 4)" whole
equal "$(sed 's/delete/create/' records.json | python3 check_digests.py plain.txt | cut -d ' ' -f 4)" changed
