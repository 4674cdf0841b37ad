"""What the applications do each day, and a model of the records that must exist."""

import base64
import math
import random
import time
import zlib
from collections.abc import Callable
from dataclasses import dataclass, field
from urllib.parse import quote

from client import Client
from compacted import CompactedTopic
from servers import DAY_SECONDS, MIB, Clock, Json

# Records are pieces of this text, which compression shrinks only by a quarter.
TEXT = base64.b64encode(random.Random(0).randbytes(24 * MIB)).decode()
# Each busy stream gets this many batches a day. Eight such streams make 25 MiB.
BATCHES_PER_DAY = 10
BATCH_RECORDS = 160
# A record may stay readable for this long after it is due.
LATE_SECONDS_MAX = 3 * DAY_SECONDS


def just_over(days: int) -> int:
    """A period in seconds that ends ten minutes after a daily check."""
    return days * DAY_SECONDS + 600


@dataclass
class Stream:
    name: str
    record_bytes: int = 2048
    keep_seconds: float = math.inf
    expires_at: float = math.inf
    end: int = 0
    # The time at which each append was sent, by its first offset.
    sent_at: dict[int, float] = field(default_factory=dict)

    @property
    def path(self) -> str:
        return f"/v1/streams/{quote(self.name, safe='')}/records"

    def body(self, offset: int) -> str:
        label = f"{self.name} {offset} "
        start = zlib.crc32(label.encode()) % (len(TEXT) - self.record_bytes)
        return label + TEXT[start : start + self.record_bytes - len(label)]

    def first_live(self, now: float) -> int:
        if now >= self.expires_at:
            return self.end
        return next((offset for offset, sent in self.sent_at.items() if now < sent + self.keep_seconds), self.end)

    def read(self, client: Client, offset: int, count: int) -> Json:
        code, answer = client.http("GET", f"{self.path}?seq_num={offset}&count={count}")
        assert code == 200 and answer["records"], f"{self.name} lacks record {offset}: {code} {answer}"
        return answer["records"]

    def compare(self, client: Client, offset: int, end: int) -> None:
        while offset < end:
            for record in self.read(client, offset, end - offset):
                assert record["seq_num"] == offset, f"{self.name} lacks the records {offset} to {record['seq_num']}"
                assert record["body"] == self.body(offset), f"record {offset} of {self.name} differs"
                offset += 1


class Load:
    def __init__(self, client: Client, clock: Clock, changes_keys: bool) -> None:
        self.client = client
        self.clock = clock
        self.streams: dict[str, Stream] = {}
        # The committed offset of each group in the first partition of `events`.
        self.groups: dict[str, int] = {}
        self.appends = 0
        self.appended_bytes = 0
        self.busy_partitions = self.create_topic("events", 3, just_over(2)) + self.create_topic("clicks", 1, just_over(1))
        self.kept_partitions = self.create_topic("settings", 2, math.inf)
        self.ledger = self.create(Stream("ledger", record_bytes=100))
        self.compacted = CompactedTopic(client)
        # With `kafka_compact = false`, that topic would keep every change.
        self.changes_keys = changes_keys

    def create_topic(self, topic: str, count: int, keep_seconds: float) -> list[Stream]:
        settings = {} if keep_seconds == math.inf else {"retention.ms": str(keep_seconds * 1000)}
        self.client.create_topic(topic, count, settings)
        partitions = [Stream(f"{topic}~{n}" if n else topic, keep_seconds=keep_seconds) for n in range(count)]
        self.streams |= {stream.name: stream for stream in partitions}
        return partitions

    def create(self, stream: Stream) -> Stream:
        headers = {"Content-Type": "text/plain"}
        if stream.expires_at != math.inf:
            headers["Stream-Expires-At"] = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(stream.expires_at))
        code, answer = self.client.http("PUT", f"/v1/stream/{stream.name}", headers=headers)
        assert code in (200, 201), f"cannot create {stream.name}: {code} {answer}"
        self.streams[stream.name] = stream
        return stream

    def delete(self, name: str) -> None:
        if self.streams.pop(name, None):
            code, answer = self.client.http("DELETE", f"/v1/stream/{name}")
            assert code == 204 or (self.client.was_repeated and code in (404, 410)), f"{name}: {code} {answer}"

    def append(self, stream: Stream, count: int) -> None:
        stream.sent_at[stream.end] = self.clock.now()
        records = ",".join(f'{{"body":"{stream.body(stream.end + n)}"}}' for n in range(count))
        code, answer = self.client.http("POST", stream.path, f'{{"match_seq_num":{stream.end},"records":[{records}]}}')
        was_stored = self.client.was_repeated and code == 412 and answer["seq_num_mismatch"] == stream.end + count
        assert code == 200 or was_stored, f"cannot append to {stream.name} at {stream.end}: {code} {answer}"
        self.count_append(stream, count)

    def produce(self, stream: Stream) -> None:
        now = stream.sent_at[stream.end] = self.clock.now()
        offset = self.client.produce(stream.name, stream.body(stream.end).encode(), int(now * 1000))
        assert offset == stream.end, f"record {stream.end} of {stream.name} got the offset {offset}"
        self.count_append(stream, 1)

    def count_append(self, stream: Stream, records: int) -> None:
        stream.end += records
        self.appends += 1
        self.appended_bytes += records * stream.record_bytes

    def run_day(self, at_noon: Callable[[], None]) -> None:
        day = self.clock.day
        for stream in self.busy_partitions + self.kept_partitions:
            self.produce(stream)
        self.replace_groups()
        busy = list(self.busy_partitions)
        for n in range(2):
            self.delete(f"chats/{day - 1}-{n}")
            busy.append(self.create(Stream(f"chats/{day}-{n}")))
            busy.append(self.create(Stream(f"jobs/{day}-{n}", expires_at=self.clock.now() + just_over(1))))
        for batch in range(BATCHES_PER_DAY):
            if batch == BATCHES_PER_DAY // 2:
                at_noon()
            # So every segment has a record that is kept for ever.
            self.append(self.ledger, 1)
            if self.changes_keys:
                self.compacted.append_batch()
            for stream in busy:
                self.append(stream, BATCH_RECORDS)

    def replace_groups(self) -> None:
        """One group of each day is deleted after two days, and nobody cleans up the other."""
        day = self.clock.day
        offset = self.streams["events"].end
        for group in (f"deleted-{day}", f"forgotten-{day}"):
            self.client.commit(group, "events", offset)
            self.groups[group] = offset
        if self.groups.pop(f"deleted-{day - 2}", None):
            self.client.delete_group(f"deleted-{day - 2}")

    def live_bytes(self) -> int:
        now = self.clock.now()
        return sum((stream.end - stream.first_live(now)) * stream.record_bytes for stream in self.streams.values())

    def check_oldest(self, client: Client) -> None:
        """Each stream has its oldest record that is not due."""
        for stream in self.streams.values():
            first = stream.first_live(self.clock.now())
            stream.compare(client, first, min(first + 1, stream.end))

    def check_all(self, client: Client) -> None:
        """Each stream has all records that are not due."""
        for stream in self.streams.values():
            stream.compare(client, stream.first_live(self.clock.now()), stream.end)
        self.compacted.replay(client)

    def check_groups(self, client: Client) -> None:
        for group, offset in self.groups.items():
            assert client.committed(group, "events") == offset, f"the group {group} has lost its offset"

    def check_expired(self, client: Client) -> None:
        """What is long due is gone. The model then forgets such streams."""
        past = self.clock.now() - LATE_SECONDS_MAX
        for stream in self.busy_partitions:
            oldest = stream.read(client, 0, 1)[0]["seq_num"]
            assert oldest >= stream.first_live(past), f"{stream.name} still has record {oldest}"
        for stream in [stream for stream in self.streams.values() if stream.expires_at < past]:
            code, _ = client.http("GET", f"{stream.path}?seq_num=0&count=1")
            assert code in (404, 410), f"{stream.name} has not expired: {code}"
            del self.streams[stream.name]
