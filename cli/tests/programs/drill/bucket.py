"""A bucket in a MinIO on the loopback interface, and a search of its objects that uses none of Cairnlog's code.

`bucket.py COMMAND...` runs a command beside an empty bucket. The variable TEST_MINIO has the address.
"""

import contextlib
import hashlib
import hmac
import http.client
import os
import re
import socket
import subprocess
import sys
import tempfile
from datetime import UTC, datetime
from pathlib import Path
from urllib.parse import quote, urlencode
from xml.etree import ElementTree

import zstandard
from cluster import wait_while


def free_port() -> int:
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        port: int = listener.getsockname()[1]
        return port


PORT = free_port()
ADDRESS = f"127.0.0.1:{PORT}"
REGION = "us-east-1"
# The tests in Rust have the same keys and bucket.
ACCESS_KEY = "a-key"
SECRET_KEY = "a-secret"
NAME = "logs"
URL = f"s3://{NAME}/shop"
PIECE_BYTES = 64 << 10


def signed_headers(method: str, path: str, query: str) -> dict[str, str]:
    """AWS Signature Version 4, for a request without a body."""
    time = datetime.now(UTC).strftime("%Y%m%dT%H%M%SZ")
    body_hash = hashlib.sha256().hexdigest()
    headers = {"host": ADDRESS, "x-amz-content-sha256": body_hash, "x-amz-date": time}
    names = ";".join(headers)
    request = "\n".join([method, path, query, *(f"{name}:{value}" for name, value in headers.items()), "", names, body_hash])
    scope = f"{time[:8]}/{REGION}/s3/aws4_request"
    text = "\n".join(["AWS4-HMAC-SHA256", time, scope, hashlib.sha256(request.encode()).hexdigest()])

    signature = f"AWS4{SECRET_KEY}".encode()
    for part in [*scope.split("/"), text]:
        signature = hmac.digest(signature, part.encode(), "sha256")
    authorization = f"AWS4-HMAC-SHA256 Credential={ACCESS_KEY}/{scope}, SignedHeaders={names}, Signature={signature.hex()}"
    return headers | {"authorization": authorization}


def request(method: str, key: str = "", parameters: dict[str, str] | None = None) -> bytes | None:
    """None if the object does not exist."""
    path = quote(f"/{NAME}/{key}")
    query = urlencode(sorted((parameters or {}).items()), quote_via=quote)
    with contextlib.closing(http.client.HTTPConnection(ADDRESS, timeout=30)) as connection:
        connection.request(method, f"{path}?{query}", headers=signed_headers(method, path, query))
        response = connection.getresponse()
        body = response.read()
    if response.status == 404 and key:
        return None
    assert response.status == 200, f"{method} {path} fails with {response.status}: {body!r}"
    return body


def frame_at(stored: bytes, start: int) -> tuple[bytes, int] | None:
    """The content and the end of a zstd frame. None if its first four bytes are there by chance."""
    decompressor = zstandard.ZstdDecompressor().decompressobj()
    content = []
    with contextlib.suppress(zstandard.ZstdError):
        for offset in range(start, len(stored), PIECE_BYTES):
            piece = stored[offset : offset + PIECE_BYTES]
            content.append(decompressor.decompress(piece))
            if decompressor.eof:
                return b"".join(content), offset + len(piece) - len(decompressor.unused_data)
    return None


def has_text(stored: bytes, text: bytes) -> bool:
    """Replaces each zstd frame by its content, and searches again: a compressed Kafka batch can span frames of its object."""
    if text in stored:
        return True
    parts = []
    end = 0
    for magic in re.finditer(re.escape(zstandard.FRAME_HEADER), stored):
        if magic.start() >= end and (frame := frame_at(stored, magic.start())):
            parts += [stored[end : magic.start()], frame[0]]
            end = frame[1]
    return end > 0 and has_text(b"".join([*parts, stored[end:]]), text)


class Bucket:
    def __init__(self, folder: Path = Path()) -> None:
        """Starts MinIO with its files in `folder`, creates the bucket, and points all commands and servers at it."""
        self.folder = folder.absolute()
        # No variable of the caller may lead to another store, or to a proxy.
        for name in [name for name in os.environ if name.startswith("AWS_")]:
            del os.environ[name]
        os.environ["NO_PROXY"] = "127.0.0.1"
        os.environ["AWS_EC2_METADATA_DISABLED"] = "true"
        os.environ["AWS_ENDPOINT_URL"] = f"http://{ADDRESS}"
        os.environ["AWS_REGION"] = REGION
        os.environ["AWS_ACCESS_KEY_ID"] = ACCESS_KEY
        os.environ["AWS_SECRET_ACCESS_KEY"] = SECRET_KEY
        self.start()
        request("PUT")

    def start(self) -> None:
        variables = {
            "PATH": os.environ["PATH"],
            "HOME": str(self.folder),
            "MINIO_ROOT_USER": ACCESS_KEY,
            "MINIO_ROOT_PASSWORD": SECRET_KEY,
            "MINIO_UPDATE": "off",
            "MINIO_BROWSER": "off",
        }
        with open(self.folder / "minio.log", "ab") as messages:
            command = ["minio", "server", "--address", ADDRESS, "minio"]
            self.process = subprocess.Popen(command, cwd=self.folder, env=variables, stdout=messages, stderr=messages)
        try:
            wait_while(self.why_not_ready)
        except BaseException:
            self.kill()
            raise

    def why_not_ready(self) -> str:
        assert self.process.poll() is None, f"MinIO has exited:\n{(self.folder / 'minio.log').read_text()[-2000:]}"
        with contextlib.suppress(OSError), contextlib.closing(http.client.HTTPConnection(ADDRESS, timeout=30)) as connection:
            connection.request("GET", "/", headers=signed_headers("GET", "/", ""))
            if connection.getresponse().status == 200:
                return ""
        return "MinIO does not list its buckets"

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def keys(self) -> list[str]:
        keys: list[str] = []
        while True:
            page = request("GET", parameters={"list-type": "2", "start-after": keys[-1] if keys else ""})
            found = [element.text or "" for element in ElementTree.fromstring(page or b"").iterfind("{*}Contents/{*}Key")]
            if not found:
                return keys
            keys += found

    def keys_with(self, text: str) -> list[str]:
        """The objects that contain the text, whether a manifest lists them or not."""
        return [key for key in self.keys() if has_text(request("GET", key) or b"", text.encode())]


def main() -> int:
    with tempfile.TemporaryDirectory(prefix="cairnlog-bucket-") as folder:
        bucket = Bucket(Path(folder))
        try:
            return subprocess.run(sys.argv[1:], env=os.environ | {"TEST_MINIO": ADDRESS}, check=False).returncode
        finally:
            bucket.kill()


if __name__ == "__main__":
    sys.exit(main())
