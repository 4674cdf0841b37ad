# shellcheck shell=bash
# The examples of cli/docs/queues.md.

run claim-process-commit
export CAIRNLOG_SERVER=127.0.0.1:7400

# has_records STREAM COUNT
has_records() {
    [[ $(cairnlog read --stream "$1" | wc -l) == "$2" ]]
}

# The worker in a shell, with a record that its command cannot process.
cat >make-mails <<'END'
#!/bin/sh
while read -r order; do
    [ "$order" != poison ] || exit 1
    echo "received: $order"
done
END
chmod +x make-mails
printf '%s\n' one two three four poison five | cairnlog append --stream orders/17 --create
bash -c "exec $(code a-worker-in-a-shell)" &
eventually has_records mails 6
kill $! && wait $!
equal "$(cairnlog read --stream failed)" poison
run dead-letter-queue

# The unit runs the same command.
unit_command=$(code as-a-service | sed -n 's~^ExecStart=/usr/bin/~~p')
equal "${unit_command/\/usr\/local\/bin/.}" "$(code a-worker-in-a-shell)"
needs systemd-analyze systemd
code as-a-service | sed "s~/usr/bin/cairnlog~$PROGRAM~" >mailer.service
equal "$(systemd-analyze verify ./mailer.service 2>&1 | grep mailer.service)" ""

has_rows() {
    [[ $(python -c 'import sqlite3; print(*sqlite3.connect("mails.db").execute("SELECT count(*) FROM mails").fetchone())') == "$1" ]]
}

needs_clients
code a-worker-in-python.1 >mailer.py
{ sed '/^while True:/,$d' mailer.py && code a-worker-in-python.2; } >archive.py
for worker in mailer mailer archive archive; do python $worker.py & done
for order in 1 2 3; do printf '%s\n' 'a plum' 'a fig' | cairnlog append --stream orders/$order --create; done
eventually has_records mails 12
eventually has_rows 13
