"""A leader and then a follower are cut off from the other nodes, but not from the clients.

Within 10 s, a producer and a group of three must have caught up at the other nodes.
"""

import argparse
import time

import history

CONSUMERS = 3
SECONDS_MAX = 10


def cut_off(cluster: history.Cluster, clients: history.Clients, node: int) -> None:
    start = time.monotonic()

    def check() -> None:
        clients.wait_for_answers()
        clients.wait_for_group()
        seconds = time.monotonic() - start
        history.say(f"the clients have left node {node} in {seconds:.1f} s")
        assert seconds <= SECONDS_MAX, "that is too long"

    cluster.cut_off(node, 1, "ip protocol udp", check)
    cluster.wait_until_ready()


def run(cluster: history.Cluster, clients: history.Clients, library: str) -> None:
    clients.start_group(library, CONSUMERS)
    clients.start("produce", library)
    clients.wait_for_answers()

    log = cluster.logs[-1]
    first = history.leader(log)
    cut_off(cluster, clients, first)
    cut_off(cluster, clients, min(set(history.NODES) - {first, history.leader(log)}))
    clients.stop_producers()
    history.finish(cluster, clients)


def main() -> None:
    parser = history.common_parser(__doc__)
    parser.add_argument("library", choices=["confluent", "java"])
    parser.add_argument("--in-namespace", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.library == "java" and not options.jars:
        parser.error("java requires --jars")
    history.enter_network_namespace(options)
    with history.running(options) as (cluster, clients):
        run(cluster, clients, options.library)
    print("passed")


main()
