"""Five libraries meet five faults of the leader, with their default settings, TLS and SASL.

Each library has an idempotent producer, a group of two, and a copier with transactions. A cell of
the table fails at a fatal error, a stall, or a record that is lost, stored twice or out of order.
It shows the longest time from the send of a record until it was acknowledged, until the group has
received it, and until its copy was committed.
"""

import argparse
import contextlib
import itertools
import signal
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

import history
from history import NODES, say
from production import ProductionCluster
from real_kafka import RealKafka
from table_row import STAGES, Cell, Row

LIBRARIES = {
    "java": "Java",
    "confluent": "librdkafka",
    "kafkajs": "kafkajs",
    "franz_go": "franz-go",
    "sarama": "sarama",
}
# The stops that occur with `--real-kafka` too, by a part of their message. They fail no run.
KNOWN_STOPS = {
    # It repeats neither a commit nor an abort that a fault has interrupted.
    "kafkajs": ["the transaction has failed: fatal: cannot abort after"],
    # It gives up if two lookups of the coordinator in a row go to dead addresses.
    "franz_go": ["the transaction has failed: fatal: unable to dial: dial tcp"],
}


@contextlib.contextmanager
def handover(cluster: ProductionCluster, _: argparse.Namespace) -> Iterator[None]:
    cluster.hand_over()
    yield


@contextlib.contextmanager
def killed_leader(cluster: ProductionCluster, _: argparse.Namespace) -> Iterator[None]:
    """The node stays down, because its return could wake a client that has stalled."""
    node = cluster.leader()
    cluster.nodes[node].kill()
    cluster.nodes[node].wait()
    cluster.outlast(node, 0)
    yield
    cluster.start(node)


@contextlib.contextmanager
def paused_leader(cluster: ProductionCluster, options: argparse.Namespace) -> Iterator[None]:
    cluster.pause(cluster.leader(), options.pause_seconds)
    yield


@contextlib.contextmanager
def two_failovers(cluster: ProductionCluster, options: argparse.Namespace) -> Iterator[None]:
    """The second leader is killed as soon as the first one has returned."""
    cluster.kill(cluster.leader(), 0)
    cluster.wait_until_ready()
    with killed_leader(cluster, options):
        yield


@contextlib.contextmanager
def rolling_restart(cluster: ProductionCluster, _: argparse.Namespace) -> Iterator[None]:
    for node in NODES:
        cluster.restart(node)
    yield


# The clients must go on inside of the context.
Fault = Callable[[ProductionCluster, argparse.Namespace], contextlib.AbstractContextManager[None]]
FAULTS: dict[str, Fault] = {
    fault.__name__: fault
    for fault in (handover, killed_leader, paused_leader, two_failovers, rolling_restart)
}


class Table:
    def __init__(self, cluster: ProductionCluster, options: argparse.Namespace) -> None:
        self.cluster, self.options = cluster, options
        self.rows: dict[str, Row] = {}
        self.serials = itertools.count(1)
        # The fault, and the cell of each library.
        self.columns: list[tuple[str, dict[str, Cell]]] = []

    def start_missing_rows(self) -> None:
        serial = next(self.serials)
        for library in self.options.libraries:
            if library not in self.rows:
                self.rows[library] = Row(self.cluster, self.options.jars, library, serial)
        with ThreadPoolExecutor(len(self.rows)) as pool:
            list(pool.map(Row.wait_until_steady, self.rows.values()))

    def add_column(self, fault: str) -> None:
        self.start_missing_rows()
        say(f"{fault}: {self.cluster.leaders()}")
        for row in self.rows.values():
            row.begin_cell()
        with ThreadPoolExecutor(len(self.rows)) as pool:
            with FAULTS[fault](self.cluster, self.options):
                cells = list(pool.map(Row.end_cell, self.rows.values()))
            self.cluster.wait_until_ready()
            list(pool.map(check_records, self.rows.values(), cells))
        column = dict(zip(self.rows, cells, strict=True))
        self.columns.append((fault, column))
        for library, cell in column.items():
            say(f"  {library}: {'; '.join([times_of(cell), *notes_of(cell)])}")
            if not cell.has_passed():
                self.rows.pop(library).clients.kill_all()

    def markdown(self) -> str:
        titles = [fault.replace("_", " ") for fault, _ in self.columns]
        lines = [["client", *titles], ["---"] * (1 + len(titles))]
        notes = []
        for library in self.options.libraries:
            cells = [column[library] for _, column in self.columns]
            lines.append([LIBRARIES[library], *(text_of(library, cell) for cell in cells)])
            for title, cell in zip(titles, cells, strict=True):
                if notes_of(cell):
                    notes.append(f"- {LIBRARIES[library]}, {title}: {'; '.join(notes_of(cell))}")
        table = [f"| {' | '.join(line)} |" for line in lines]
        return "\n".join(["Seconds for producer / group / transaction:", "", *table, "", *notes])

    def has_passed(self) -> bool:
        cells = [pair for _, column in self.columns for pair in column.items()]
        return all(is_acceptable(library, cell) for library, cell in cells)


def check_records(row: Row, cell: Cell) -> None:
    try:
        row.check_records()
    except AssertionError as error:
        cell.wrong_records = str(error)


def is_acceptable(library: str, cell: Cell) -> bool:
    known = KNOWN_STOPS.get(library, [])
    are_known = all(any(part in stop for part in known) for stop in cell.stops)
    return are_known and not cell.wrong_records


def times_of(cell: Cell) -> str:
    return " / ".join(f"{cell.seconds[s]:.1f}" if s in cell.seconds else "-" for s in STAGES)


def text_of(library: str, cell: Cell) -> str:
    if cell.has_passed():
        return times_of(cell)
    verdict = "fails, as with Kafka" if is_acceptable(library, cell) else "fails"
    return f"{times_of(cell)} **{verdict}**"


def notes_of(cell: Cell) -> list[str]:
    return [*cell.stops, *filter(None, [cell.wrong_records]), *cell.remarks]


def main() -> None:
    parser = history.common_parser(__doc__)
    parser.add_argument("--libraries", nargs="+", choices=LIBRARIES, default=list(LIBRARIES))
    parser.add_argument("--faults", nargs="+", choices=FAULTS, default=list(FAULTS))
    parser.add_argument(
        "--pause-seconds",
        type=float,
        default=5,
        help="how long the leader stays paused after another node has taken over",
    )
    parser.add_argument("--real-kafka", action="store_true", help="run the brokers of --jars")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("stopped"))
    # A compiler would slow the nodes.
    for library in options.libraries:
        history.worker_command(library, options.folder, options.jars)
    cluster: ProductionCluster
    if options.real_kafka:
        cluster = RealKafka(options.program, options.folder, options.jars)
    else:
        cluster = ProductionCluster(options.program, options.folder)
    table = Table(cluster, options)
    try:
        cluster.start_all()
        for fault in options.faults:
            table.add_column(fault)
    finally:
        for row in table.rows.values():
            row.clients.kill_all()
        cluster.kill_all()
        print(table.markdown())
    if not table.has_passed():
        sys.exit(f"cells have failed: the messages are in {options.folder}")
    print("passed")


if __name__ == "__main__":
    main()
