"""A stand-in for a distant S3 bucket on loopback: `python3 -m soak.store FOLDER`.

Each request takes 100 ms longer, and any number run at once. It checks no signature or checksum, and syncs nothing.
"""

import itertools
import re
import sys
import threading
import time
from dataclasses import dataclass
from email.utils import formatdate
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import BinaryIO
from urllib.parse import parse_qsl, unquote, urlsplit
from xml.sax.saxutils import escape

PORT = 27490
VARIABLES = {
    "AWS_ENDPOINT_URL": f"http://127.0.0.1:{PORT}",
    "AWS_ACCESS_KEY_ID": "soak",
    "AWS_SECRET_ACCESS_KEY": "soak",
    "AWS_EC2_METADATA_DISABLED": "true",
}
LATENCY_SECONDS = 0.1
PIECE_BYTES = 1 << 20
PAGE_ENTRIES = 1000


@dataclass(frozen=True)
class Object:
    file: Path
    size: int
    written: float

    @property
    def tag(self) -> str:
        return f'"{self.file.name}"'


class Bucket:
    """Each version of an object has a file of its own, so a read outlives a replacement."""

    def __init__(self, folder: Path) -> None:
        self.lock = threading.Lock()
        self.objects: dict[str, Object] = {}
        self.folder = folder
        self.numbers = itertools.count(1)

    def new_file(self) -> Path:
        with self.lock:
            return self.folder / f"{next(self.numbers):032x}"

    def put(self, key: str, new: Object, if_match: str | None, if_absent: bool) -> bool:
        with self.lock:
            old = self.objects.get(key)
            is_allowed = not (if_absent and old) and if_match in (None, old and old.tag)
            if is_allowed:
                self.objects[key] = new
        if unused := old if is_allowed else new:
            unused.file.unlink()
        return is_allowed

    def delete(self, key: str) -> None:
        with self.lock:
            old = self.objects.pop(key, None)
        if old:
            old.file.unlink()

    def open(self, key: str) -> tuple[Object, BinaryIO] | None:
        with self.lock:
            found = self.objects.get(key)
            return (found, found.file.open("rb")) if found else None

    def candidates(self, prefix: str, after: str) -> dict[str, Object]:
        """At least the objects for one page of a listing, and one more."""
        with self.lock:
            return dict(self.objects)

    def listing(self, query: dict[str, str]) -> str:
        """The response to ListObjectsV2."""
        prefix, delimiter = query.get("prefix", ""), query.get("delimiter")
        after = query.get("continuation-token") or query.get("start-after", "")
        entries: dict[str, Object | None] = {}
        for key, found in self.candidates(prefix, after).items():
            if key.startswith(prefix):
                end = key.find(delimiter, len(prefix)) if delimiter else -1
                entries[key if end < 0 else key[: end + 1]] = found if end < 0 else None
        names = sorted(name for name in entries if name > after)
        page = names[: min(PAGE_ENTRIES, int(query.get("max-keys", PAGE_ENTRIES)))]
        parts = [
            f"<Contents><Key>{escape(name)}</Key><Size>{entry.size}</Size><ETag>{entry.tag}</ETag>"
            f"<LastModified>{time.strftime('%Y-%m-%dT%H:%M:%SZ', time.gmtime(entry.written))}</LastModified></Contents>"
            for name in page
            if (entry := entries[name])
        ]
        folders = [name for name in page if not entries[name]]
        parts += [f"<CommonPrefixes><Prefix>{escape(name)}</Prefix></CommonPrefixes>" for name in folders]
        if len(page) < len(names):
            parts.append(f"<IsTruncated>true</IsTruncated><NextContinuationToken>{escape(page[-1])}</NextContinuationToken>")
        return f"<ListBucketResult>{''.join(parts)}</ListBucketResult>"


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    bucket: Bucket

    @property
    def key(self) -> str:
        return unquote(urlsplit(self.path).path).removeprefix("/").partition("/")[2]

    def log_request(self, code: int | str = "-", size: int | str = "-") -> None:
        """Only errors are logged."""

    def respond(self, status: HTTPStatus, size: int = 0, headers: dict[str, str] | None = None) -> None:
        time.sleep(LATENCY_SECONDS)
        self.send_response(status)
        for name, value in {"Content-Length": str(size), **(headers or {})}.items():
            self.send_header(name, value)
        self.end_headers()

    def do_PUT(self) -> None:
        file, size = self.bucket.new_file(), int(self.headers["Content-Length"])
        with file.open("wb") as output:
            while (left := size - output.tell()) and (piece := self.rfile.read(min(left, PIECE_BYTES))):
                output.write(piece)
        if left:
            file.unlink()
            raise ConnectionAbortedError
        new = Object(file, size, time.time())
        if self.bucket.put(self.key, new, self.headers["If-Match"], "If-None-Match" in self.headers):
            self.respond(HTTPStatus.OK, headers={"ETag": new.tag})
        else:
            self.respond(HTTPStatus.PRECONDITION_FAILED)

    def do_DELETE(self) -> None:
        self.bucket.delete(self.key)
        self.respond(HTTPStatus.NO_CONTENT)

    def do_HEAD(self) -> None:
        self.send_object()

    def do_GET(self) -> None:
        if self.key:
            self.send_object()
        else:
            body = self.bucket.listing(dict(parse_qsl(urlsplit(self.path).query))).encode()
            self.respond(HTTPStatus.OK, len(body))
            self.wfile.write(body)

    def send_object(self) -> None:
        if not (opened := self.bucket.open(self.key)):
            self.respond(HTTPStatus.NOT_FOUND)
            return
        found, file = opened
        with file:
            status, start, end = HTTPStatus.OK, 0, found.size
            headers = {"ETag": found.tag, "Last-Modified": formatdate(found.written, usegmt=True)}
            if wanted := re.fullmatch(r"bytes=(\d+)-(\d*)", self.headers.get("Range", "")):
                status, start, end = HTTPStatus.PARTIAL_CONTENT, int(wanted[1]), min(end, int(wanted[2] or end) + 1)
                if start >= end:
                    self.respond(HTTPStatus.REQUESTED_RANGE_NOT_SATISFIABLE)
                    return
                headers["Content-Range"] = f"bytes {start}-{end - 1}/{found.size}"
            self.respond(status, end - start, headers)
            if self.command == "GET" and start < end:
                self.connection.sendfile(file, start, end - start)

    def handle(self) -> None:
        try:
            super().handle()
        except ConnectionError:
            # The soak kills nodes in the middle of their requests.
            self.close_connection = True


class Server(ThreadingHTTPServer):
    request_queue_size = 256


if __name__ == "__main__":
    Handler.bucket = Bucket(Path(sys.argv[1]))
    Server(("127.0.0.1", PORT), Handler).serve_forever()
