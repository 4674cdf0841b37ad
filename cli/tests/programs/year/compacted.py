"""A compacted topic whose keys are updated and deleted every day, and a model that has only their last values."""

import json
import random

from client import Client
from servers import Json

TOPIC = "accounts"
# These keys are written on the first day only, so the topic always begins in the oldest segment.
CONSTANT_KEYS = 500
# These are updated or deleted at random.
BUSY_KEYS = 2000
CHANGES_PER_BATCH = 400
DELETED_SHARE = 0.1
# Each batch also has new keys, which are deleted for ever some batches later.
PASSING_KEYS_PER_BATCH = 20
PASSING_BATCHES = 30


class CompactedTopic:
    def __init__(self, client: Client) -> None:
        self.client = client
        self.random = random.Random(0)
        self.values: dict[str, str] = {}
        self.end = 0
        self.batches = 0
        client.create_topic(TOPIC, 1, {"cleanup.policy": "compact"})
        self.append([self.update(f"constant-{n}") for n in range(CONSTANT_KEYS)])

    def update(self, key: str) -> Json:
        self.values[key] = self.random.randbytes(32).hex()
        return {"key": key, "body": self.values[key]}

    def delete(self, key: str) -> Json:
        self.values.pop(key, None)
        return {"key": key, "tombstone": True}

    def append(self, records: list[Json]) -> None:
        parts = [{"stream": TOPIC, "match_seq_num": self.end, "records": records}]
        code, answer = self.client.http("POST", "/v1/log/append", json.dumps(parts))
        self.end += len(records)
        was_stored = self.client.was_repeated and code == 412 and answer["seq_num_mismatch"] == self.end
        assert code == 200 or was_stored, f"cannot append to {TOPIC}: {code} {answer}"

    def append_batch(self) -> None:
        records = []
        for _ in range(CHANGES_PER_BATCH):
            key = f"busy-{self.random.randrange(BUSY_KEYS)}"
            records.append(self.delete(key) if self.random.random() < DELETED_SHARE else self.update(key))
        for n in range(PASSING_KEYS_PER_BATCH):
            records.append(self.update(f"passing-{self.batches}-{n}"))
            if self.batches >= PASSING_BATCHES:
                records.append(self.delete(f"passing-{self.batches - PASSING_BATCHES}-{n}"))
        self.append(records)
        self.batches += 1

    def replay(self, client: Client) -> int:
        """Rebuilds the state from offset 0, and compares it with the model. Returns the number of records."""
        values: dict[str, str] = {}
        count = offset = 0
        while offset < self.end:
            code, answer = client.http("GET", f"/v1/streams/{TOPIC}/records?seq_num={offset}")
            assert code == 200 and answer["records"], f"{TOPIC} ends at {offset}: {code} {answer}"
            for record in answer["records"]:
                assert record["seq_num"] >= offset, f"{TOPIC} repeats record {record['seq_num']}"
                # A tombstone is read with an empty body.
                values[dict(record["headers"])["cairnlog-key"]] = record.get("body", "")
                offset = record["seq_num"] + 1
                count += 1
        live = {key: value for key, value in values.items() if value}
        assert live == self.values, f"{TOPIC} differs in {sorted(live.items() ^ self.values.items())[:10]}"
        return count
