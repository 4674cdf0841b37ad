"""The leader is killed ten times under a producer and a group of three.

The group must have no rebalance, and no partition may pause for more than 3 s. With
`new_protocol`, its members are Java, librdkafka and franz-go, which use the new group protocol.
"""

import threading
import time
from concurrent.futures import ThreadPoolExecutor

import history

CONSUMERS = 3
PAUSE_SECONDS_MAX = 3
# Longer than the interval of Java's heartbeats, which would report a rebalance.
DOWN_SECONDS = 4


def pause_in_failover(cluster: history.Cluster, clients: history.Clients) -> float:
    """The longest time for which a partition has delivered nothing."""
    is_over = threading.Event()

    def watch() -> float:
        pause = 0.0
        while not is_over.wait(0.02):
            clients.listen()
            pause = max(pause, time.monotonic() - min(clients.delivered_at.values()))
        return pause

    with ThreadPoolExecutor() as pool:
        watched = pool.submit(watch)
        try:
            cluster.kill(history.leader(1), DOWN_SECONDS)
            cluster.wait_until_ready()
        finally:
            is_over.set()
        return watched.result()


def run(cluster: history.Cluster, clients: history.Clients, library: str, kills: int) -> None:
    if library == "new_protocol":
        clients.start("consume", "java", [history.NEW_PROTOCOL])
        clients.start("consume", "confluent", [history.NEW_PROTOCOL])
        # By default, franz-go asks for metadata at most every 5 s. The leaders change that often.
        clients.start("consume", "franz_go", [history.NEW_PROTOCOL, "metadata.min.age.ms=250"])
        clients.wait_for_equal_shares()
        clients.start("produce", "java")
    else:
        clients.start_group(library, CONSUMERS)
        clients.start("produce", library)
    clients.wait_for("all partitions", lambda: len(clients.delivered_at) == history.PARTITIONS)
    for member in clients.consumers:
        member.changes.clear()

    for _ in range(kills):
        pause = pause_in_failover(cluster, clients)
        history.say(f"the group has paused for {pause:.1f} s")
        changes = {one.path.name: one.changes for one in clients.consumers if one.changes}
        assert not changes, f"the group has rebalanced: {changes}"
        assert pause <= PAUSE_SECONDS_MAX, "the pause is too long"
    clients.stop_producers()
    history.finish(cluster, clients)


def main() -> None:
    parser = history.common_parser(__doc__)
    parser.add_argument("library", choices=["confluent", "java", "new_protocol"])
    parser.add_argument("--kills", type=int, default=10)
    options = parser.parse_args()
    if options.library != "confluent" and not options.jars:
        parser.error(f"{options.library} requires --jars")
    with history.running(options) as (cluster, clients):
        run(cluster, clients, options.library, options.kills)
    print("passed")


main()
