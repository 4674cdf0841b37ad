"""Three nodes restart one by one under a producer and a group of three, all with Java's client.

The clients have the default timeouts, and the consumers call commitSync after each poll. No client
may see an exception, and the group must receive each record once, without a rebalance.
"""

import time

import history
from confluent_kafka import ConsumerGroupState
from confluent_kafka.admin import AdminClient

CONSUMERS = 3


def wait_until_stable(clients):
    admin = AdminClient({"bootstrap.servers": history.addresses()})

    def is_stable():
        answers = admin.describe_consumer_groups([history.GROUP])
        group = answers[history.GROUP].result(history.TIMEOUT)
        return group.state == ConsumerGroupState.STABLE and len(group.members) == CONSUMERS

    clients.wait_for("a stable group", is_stable)


def check_clients(clients):
    assert not clients.failed, f"sends have failed: {set(clients.failed.values())}"
    assert not clients.commit_errors, f"commits have failed: {set(clients.commit_errors)}"
    assert not any(member.changes for member in clients.consumers), "the group has rebalanced"
    repeats = clients.deliveries - len(clients.received)
    assert repeats == 0, f"{repeats} records were received again"


def run(cluster, clients, pauses):
    for _ in range(CONSUMERS):
        clients.start("consume", "java", [])
    wait_until_stable(clients)
    # While the members arrive one by one, a commit can fail with any broker.
    clients.commit_errors.clear()
    clients.start("produce", "java")
    clients.wait_for_answers()
    clients.wait_for_group()
    clients.wait_for("all partitions", lambda: len(clients.delivered_at) == history.PARTITIONS)
    for member in clients.consumers:
        member.changes.clear()
    for pause in pauses:
        history.say(f"a rolling restart with pauses of {pause} s")
        for node in history.NODES:
            cluster.restart(node)
            time.sleep(pause)
        wait_until_stable(clients)
        clients.wait_for_answers()
        clients.wait_for_group()
        check_clients(clients)
    clients.stop_producers()
    history.finish(cluster, clients)
    check_clients(clients)


def main():
    parser = history.common_parser(__doc__)
    parser.add_argument(
        "--pauses",
        type=float,
        nargs="+",
        default=[0, 3, 10],
        help="for each rolling restart, the seconds from one node being ready to the next stop",
    )
    options = parser.parse_args()
    if not options.jars:
        parser.error("--jars is required")
    with history.running(options) as (cluster, clients):
        run(cluster, clients, options.pauses)
    print("passed")


main()
