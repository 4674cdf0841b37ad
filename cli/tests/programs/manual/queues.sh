# shellcheck shell=bash
# The examples of cli/docs/use/queues.md.

cairnlog serve --dir my-log 2>server.log &
eventually cairnlog ready
export CAIRNLOG_SERVER=127.0.0.1:7400

# has_records STREAM COUNT
has_records() {
    [[ $(cairnlog read --stream "$1" | wc -l) == "$2" ]]
}

run a-worker-in-a-shell.1
worker=$!
eventually has_records mails 2
kill $worker && wait $worker
run a-worker-in-a-shell.2
equal "$(cairnlog read --stream failed)" poison
run dead-letter-queue

# The unit runs the same command.
unit_command=$(code as-a-service | sed -n 's~^ExecStart=/usr/bin/~~p' | sed "s/ --server $CAIRNLOG_SERVER//")
equal "${unit_command/\/usr\/local\/bin/.} &" "$(code a-worker-in-a-shell.1 | tail -n 1)"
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
eventually has_records mails 8
eventually has_rows 9
