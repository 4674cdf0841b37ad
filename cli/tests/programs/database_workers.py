"""Runs the manual's worker for a database in several threads, which sometimes die or are late.

The arguments are the worker's text and the number of threads. The file `addresses` lists the nodes.
"""

import http.client
import json
import os
import random
import sqlite3
import sys
import threading
import time
import urllib.error
import urllib.request
from base64 import b64decode
from pathlib import Path


def ask(path, body):
    """Returns the response, or None if the request has to be retried."""
    address = random.choice(Path("addresses").read_text().split())
    url = f"http://{address}/v1/log/{path}"
    request = urllib.request.Request(url, json.dumps(body).encode(), {"s2-format": "base64"})
    try:
        return json.load(urllib.request.urlopen(request, timeout=60))
    except urllib.error.HTTPError as refusal:
        assert refusal.code in (412, 503, 504), refusal.read()
        return {} if refusal.code == 412 else None
    except (OSError, http.client.IncompleteRead):
        return None  # The node was killed.


def post(path, body):
    if path == "claim":
        body.update(seconds=1, wait=1)
    elif (fate := random.randrange(6)) == 0:
        raise InterruptedError("the worker dies")
    elif fate == 1:
        time.sleep(1.5)
    while (answer := ask(path, body)) is None:
        time.sleep(0.05)
    return answer


def work():
    while True:
        try:
            exec(sys.argv[1], {"post": post, "b64decode": b64decode})  # noqa: S102
        except InterruptedError:
            continue
        except sqlite3.OperationalError as error:
            if "locked" not in str(error):
                raise


def end_process(failure):
    """The test checks that the process still runs."""
    threading.__excepthook__(failure)
    os._exit(1)


threading.excepthook = end_process
for _ in range(int(sys.argv[2])):
    threading.Thread(target=work).start()
