"""A generated past of a log, and a stand-in for S3 that serves it in front of a real backup. engine/FORMAT.md has the formats.

A batch names its position, and a manifest has the digest of each object. Nobody can hash 100 TB for a benchmark, so all generated
objects have the same zeros: they match their digest, but hold no batch, and have no index. The pages and checkpoints are valid.
"""

import io
import itertools
import json
import struct
import threading
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any, BinaryIO

from blake3 import blake3
from soak import store

PREFIX = "backup/"
URL = "s3://tiering/backup"
BLOCK_BYTES = 4096
# Eight of them leave space for the footer in a segment of 64 MiB.
OBJECT_BYTES = (8 << 20) - 2 * BLOCK_BYTES
OBJECT_RECORDS = 8000
SEGMENT_OBJECTS = 8
# As at 100 MB/s.
OBJECT_MS = 84
# A server copies a checkpoint after each GiB.
CHECKPOINT_OBJECTS = 128
# With these, a page has about the 192 KiB of a full one.
PAGE_OBJECTS = 2048
PAGE_CHECKPOINTS = 1400
LOG_ID, LINEAGE_ID, LEADER_ID = (f"{number:032x}" for number in (1, 2, 3))
EPOCH = [1, 1, 1, BLOCK_BYTES, LINEAGE_ID, LEADER_ID, LEADER_ID]

Head = dict[str, Any]


def digest(content: bytes) -> str:
    return blake3(content).hexdigest()[:32]


def compact_json(value: object) -> str:
    return json.dumps(value, separators=(",", ":"))


def encode_head(head: Head) -> bytes:
    line = compact_json(head).encode()
    return b"%s\n%s\n" % (line, digest(line).encode())


def checkpoint_content(lsn: int) -> bytes:
    """An empty table of producers."""
    return struct.pack("<8sQII", b"CLprod\0\x02", lsn, 0, 0)


def checkpoint_name(lsn: int) -> str:
    return f"checkpoints/{lsn:020}-0-{digest(checkpoint_content(lsn))[:8]}"


ZEROS = bytes(OBJECT_BYTES)
ZEROS_DIGEST = digest(ZEROS)


def end_of(index: int) -> list[int]:
    """The position after the object with this index."""
    segment, place = divmod(index, SEGMENT_OBJECTS)
    return [segment + 1, (place + 1) * OBJECT_BYTES, (index + 1) * OBJECT_RECORDS + 1, 1, (index + 1) * 2654435761 % 2**32]


def object_name(index: int) -> str:
    segment, offset, _, _, link = end_of(index)
    return f"segments/{segment:020}-{offset - OBJECT_BYTES}-{offset}-{link:08x}"


def first_number_in(name: str) -> int:
    """The segment or the LSN with which the file name begins; 0 without one."""
    digits = name.partition("/")[2][:20]
    return int(digits) if digits.isdigit() else 0


class Past:
    def __init__(self, gigabytes: int) -> None:
        self.objects = int(gigabytes * 1e9) // (OBJECT_BYTES * SEGMENT_OBJECTS) * SEGMENT_OBJECTS
        self.end = end_of(self.objects - 1)
        self.end_ms = int(time.time() - 60) * 1000
        # Each follows the object with its index. The real log has the one at the end.
        self.checkpoints = range(CHECKPOINT_OBJECTS - 1, self.objects - 1, CHECKPOINT_OBJECTS)
        self.pages: dict[str, Callable[[], bytes]] = {}
        self.page_ids = {
            "objects": self.add_pages(self.object_page, range(self.objects), PAGE_OBJECTS),
            "checkpoints": self.add_pages(self.checkpoint_page, self.checkpoints, PAGE_CHECKPOINTS),
            "epochs": self.add_pages(lambda _: f"{compact_json(EPOCH)}\n".encode(), range(1), 1),
        }
        self.page_names = sorted(self.pages)

    def add_pages(self, content_of: Callable[[range], bytes], entries: range, page_entries: int) -> list[str]:
        ids = []
        for first in range(0, len(entries), page_entries):
            generate = partial(content_of, entries[first : first + page_entries])
            content = generate()
            ids.append(f"0-{len(content)}-{digest(content)[:16]}")
            self.pages[f"pages/{ids[-1]}"] = self.pages[f"pages/{ids[-1]}-copy"] = generate
        return ids

    def time_ms(self, index: int) -> int:
        return self.end_ms - (self.objects - 1 - index) * OBJECT_MS

    def object_page(self, indexes: range) -> bytes:
        """`json` would be several times slower."""
        line = f'[[%d,%d,%d,%d,%d],%d,{OBJECT_BYTES},"{ZEROS_DIGEST}"]\n'.encode()
        return b"".join(line % (*end_of(index), self.time_ms(index)) for index in indexes)

    def checkpoint(self, index: int, first_lsn: int) -> dict[str, object]:
        lsn = end_of(index)[2]
        content = checkpoint_content(lsn)
        return {"lsn": lsn, "time_ms": self.time_ms(index), "first_lsn": first_lsn, "parts": [[len(content), digest(content)]]}

    def checkpoint_page(self, indexes: range) -> bytes:
        return "".join(compact_json(self.checkpoint(index, first_lsn=1)) + "\n" for index in indexes).encode()

    def write_seed(self, folder: Path) -> None:
        """Writes a backup without records, whose restore gives an empty log that begins at the end of the past."""
        lsn = self.end[2]
        span = {
            "start": [self.end, self.end_ms, EPOCH],
            "pages": {"objects": [], "checkpoints": [], "epochs": [], "horizon_lsn": 0, "bytes_after_checkpoint": 0},
            "objects": [],
            "checkpoints": [self.checkpoint(self.objects - 1, first_lsn=lsn)],
            "epochs": [],
        }
        head = {"format": 7, "generation": 0, "log_id": LOG_ID, "lineage_id": LINEAGE_ID, "cell": None, "complete_ms": self.end_ms}
        for name in ("checkpoints", "segments"):
            (folder / name).mkdir(parents=True)
        (folder / checkpoint_name(lsn)).write_bytes(checkpoint_content(lsn))
        (folder / "manifest.json").write_bytes(encode_head(head | {"spans": [span], "removed": []}))

    def prepend_to(self, head: Head) -> None:
        (span,) = head["spans"]
        assert span["start"][0] == self.end and span["objects"], f"the backup does not continue the past: {span}"
        span["start"] = None
        span.setdefault("pages_end", self.end)
        for kind, ids in self.page_ids.items():
            span["pages"][kind][:0] = ids
        head["generation"] += 1

    def names_after(self, folder: str, after: str) -> Iterator[tuple[str, int]]:
        """The names in a folder with their sizes, in the order of a listing."""
        number = first_number_in(after) if after.startswith(folder) else 0
        names: Iterator[tuple[str, int]] = iter(())
        if folder == "segments/":
            starts = range(max(0, number - 1) * SEGMENT_OBJECTS, self.objects, SEGMENT_OBJECTS)
            names = ((name, OBJECT_BYTES) for start in starts for name in sorted(map(object_name, range(start, start + SEGMENT_OBJECTS))))
        elif folder == "checkpoints/":
            lsns = (end_of(index)[2] for index in self.checkpoints[max(0, number // OBJECT_RECORDS // CHECKPOINT_OBJECTS - 1) :])
            names = ((checkpoint_name(lsn), len(checkpoint_content(lsn))) for lsn in lsns)
        elif folder == "pages/":
            names = ((name, int(name.split("-")[1])) for name in self.page_names)
        return itertools.dropwhile(lambda entry: entry[0] <= after, names)

    def content(self, name: str) -> bytes | None:
        if name in self.pages:
            return self.pages[name]()
        folder, number = name.partition("/")[0] + "/", first_number_in(name)
        nearby = itertools.islice(self.names_after(folder, f"{folder}{number:020}"), SEGMENT_OBJECTS)
        if name not in dict(nearby):
            return None
        return ZEROS if folder == "segments/" else checkpoint_content(number)


class Bucket(store.Bucket):
    """It has only real objects until `add_past` is called."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self.past: Past | None = None

    def read(self, name: str) -> tuple[store.Object, bytes] | None:
        if not (opened := super().open(PREFIX + name)):
            return None
        with opened[1] as file:
            return opened[0], file.read()

    def add_past(self, past: Past) -> None:
        """Edits both manifests as a prune does, by compare-and-swap, so the servers may run."""
        self.past = past
        for name in ("manifest.json", "manifest-copy.json"):
            while stored := self.read(name):
                head = json.loads(stored[1].splitlines()[0])
                if not head["spans"] or not head["spans"][0]["start"] or not head["spans"][0]["objects"]:
                    # The server has just copied the edited manifest, or will replace this early copy by it.
                    break
                past.prepend_to(head)
                file = self.new_file()
                new = store.Object(file, file.write_bytes(encode_head(head)), time.time())
                if self.put(PREFIX + name, new, stored[0].tag, if_absent=False):
                    break

    def generated(self, size: int) -> store.Object:
        assert self.past
        return store.Object(Path("generated"), size, self.past.end_ms / 1000)

    def open(self, key: str) -> tuple[store.Object, BinaryIO] | None:
        if self.past and (content := self.past.content(key.removeprefix(PREFIX))):
            return self.generated(len(content)), io.BytesIO(content)
        return super().open(key)

    def candidates(self, prefix: str, after: str) -> dict[str, store.Object]:
        objects = super().candidates(prefix, after)
        if self.past:
            names = self.past.names_after(prefix.removeprefix(PREFIX), after.removeprefix(PREFIX))
            objects.update((PREFIX + name, self.generated(size)) for name, size in itertools.islice(names, store.PAGE_ENTRIES + 1))
        return objects


def serve(bucket: Bucket) -> store.Server:
    """The caller shuts the server down, and closes it."""
    store.Handler.bucket = bucket
    server = store.Server(("127.0.0.1", store.PORT), store.Handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return server
