"""A member joins a group of 20 with 200 partitions under load, in the new group protocol.

Only its share may move, and the other partitions may not pause.
"""

import time

import history
from history import NEW_PROTOCOL, say

MEMBERS = 20
PARTITIONS = 200
# The longest time from the acknowledgement of a record until the group has received it. A member
# that waited for its next heartbeat would need up to 3 s.
DELAY_SECONDS_MAX = 2
# Longer than two heartbeats, which would bring further moves.
SETTLING_SECONDS = 7


def check_moves(clients: history.Clients, newcomer: history.Worker) -> None:
    assert len(newcomer.owned) == PARTITIONS // (MEMBERS + 1), f"it has got {newcomer.owned}"
    for member in clients.consumers:
        allowed = "assigned" if member is newcomer else "revoked"
        for change in member.changes:
            is_needed = change.kind == allowed and change.partitions <= newcomer.owned
            assert is_needed or not change.partitions, f"{member.path.name} had {change}"


def check_delays(clients: history.Clients, moved: set[int], since: float) -> None:
    delays: dict[int, float] = {}
    for value, (partition, _) in clients.acknowledged.items():
        acknowledged_at = clients.times["acknowledged"][value]
        if acknowledged_at >= since:
            delay = clients.times["received"][value] - acknowledged_at
            delays[partition] = max(delays.get(partition, 0), delay)
    of_moved = max(delays.pop(partition, 0) for partition in moved)
    of_others = max(delays.values())
    say(f"{len(moved)} partitions have moved, with delays of up to {of_moved:.1f} s")
    say(f"{len(delays)} others had records, with delays of up to {of_others:.1f} s")
    assert of_others <= DELAY_SECONDS_MAX, "a partition has paused without moving"


def run(cluster: history.Cluster, clients: history.Clients) -> None:
    for _ in range(MEMBERS):
        clients.start("consume", "confluent", [NEW_PROTOCOL])
    clients.wait_for_equal_shares(PARTITIONS)
    clients.start("produce", "confluent", ["send.interval.ms=4"])
    clients.wait_for("all partitions", lambda: len(clients.delivered_at) == PARTITIONS)
    clients.wait_for_group()
    for member in clients.consumers:
        member.changes.clear()

    say("a member joins")
    joined_at = time.time()
    newcomer = clients.start("consume", "confluent", [NEW_PROTOCOL])
    clients.wait_for_equal_shares(PARTITIONS)
    say("it has its share")
    time.sleep(SETTLING_SECONDS)
    clients.stop_producers()
    history.finish(cluster, clients, PARTITIONS)
    check_moves(clients, newcomer)
    check_delays(clients, newcomer.owned, joined_at)


def main() -> None:
    options = history.common_parser(__doc__).parse_args()
    with history.running(options, partitions=PARTITIONS) as (cluster, clients):
        run(cluster, clients)
    print("passed")


main()
