"""A relay to a store on loopback. It counts the bytes of the responses, and can make the store distant, or let it hang."""

import contextlib
import socket
import threading
import time


class Relay:
    def __init__(self, store_port: int, delay_seconds: float = 0) -> None:
        """Each request takes `delay_seconds` longer, whatever its size."""
        self.store_port, self.delay_seconds = store_port, delay_seconds
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self.listener.getsockname()[1]}"
        self.variables = {"AWS_ENDPOINT_URL": f"http://{self.address}"}
        self.lock = threading.Lock()
        self.downloaded = 0
        # While this is clear, connections are accepted and stay open, but no byte passes.
        self.flows = threading.Event()
        self.flows.set()
        threading.Thread(target=self.accept, daemon=True).start()

    def accept(self) -> None:
        while True:
            threading.Thread(target=self.relay, args=(self.listener.accept()[0],), daemon=True).start()

    def relay(self, client: socket.socket) -> None:
        # The first bytes of a client after a response begin its next request.
        has_responded = threading.Event()
        has_responded.set()
        with client, socket.create_connection(("127.0.0.1", self.store_port)) as store:
            upload = threading.Thread(target=self.forward, args=(client, store, has_responded, False), daemon=True)
            upload.start()
            self.forward(store, client, has_responded, True)
            upload.join()

    def forward(self, source: socket.socket, target: socket.socket, has_responded: threading.Event, is_response: bool) -> None:
        with contextlib.suppress(OSError):
            target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while data := source.recv(1 << 20):
                self.flows.wait()
                if is_response:
                    has_responded.set()
                    with self.lock:
                        self.downloaded += len(data)
                elif has_responded.is_set():
                    has_responded.clear()
                    time.sleep(self.delay_seconds)
                target.sendall(data)
        self.flows.wait()
        with contextlib.suppress(OSError):
            target.shutdown(socket.SHUT_WR)
