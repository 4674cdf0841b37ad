"""Adds up the amounts of each key, and prints each new total: quix_totals.py ADDRESSES STATE_FOLDER COUNT.

An event without an amount deletes the total. The program ends after COUNT events.
"""

import json
import sys

from quixstreams import Application, State


def add(event: dict[str, int | None], key: str, _time: int, _headers: object, state: State[str, int]) -> None:
    amount = event["amount"]
    if amount is None:
        state.delete("total")
    else:
        state.set("total", state.get("total", 0) + amount)
    print(json.dumps([key, state.get("total", 0)]))


def main() -> None:
    addresses, folder, count = sys.argv[1:]
    application = Application(
        broker_address=addresses,
        consumer_group="totals",
        auto_offset_reset="earliest",
        state_dir=folder,
        # Each commit writes the changed totals to the changelog.
        commit_every=100,
        loglevel="WARNING",
    )
    amounts = application.dataframe(application.topic("amounts", key_deserializer="str"))
    amounts.update(add, stateful=True, metadata=True)
    application.run(count=int(count))


main()
