"""Running groups roll from the classic protocol to the new one and back, under load.

Java and librdkafka each have an eager and a cooperative group. No record may be lost, no member may
lose its partitions, and no partition may have two owners at once.
"""

import contextlib
import signal
from concurrent.futures import ThreadPoolExecutor

import history
from confluent_kafka import ConsumerGroupType
from confluent_kafka.admin import AdminClient
from history import NEW_PROTOCOL, PARTITIONS, TIMEOUT

MEMBERS = 3
JAVA_ASSIGNORS = "org.apache.kafka.clients.consumer"
# The library and the classic assignor of each group.
GROUPS = {
    "java-eager": ("java", f"{JAVA_ASSIGNORS}.RangeAssignor"),
    "java-cooperative": ("java", f"{JAVA_ASSIGNORS}.CooperativeStickyAssignor"),
    "confluent-eager": ("confluent", "range"),
    "confluent-cooperative": ("confluent", "cooperative-sticky"),
}


def wait_for_type(clients: history.Clients, wanted: ConsumerGroupType) -> None:
    admin = AdminClient({"bootstrap.servers": history.addresses()})

    def has_type() -> bool:
        group = admin.describe_consumer_groups([clients.group])[clients.group].result(TIMEOUT)
        return bool(group.type == wanted and len(group.members) == MEMBERS)

    clients.wait_for(f"the type {wanted.name} of {clients.group}", has_type)


def wait_until_steady(clients: history.Clients) -> None:
    clients.wait_for_equal_shares()
    clients.wait_for_answers()
    clients.wait_for_group()


def roll(clients: history.Clients, library: str, setting: str) -> None:
    for _ in range(MEMBERS):
        leaving = clients.stop_oldest_consumer(signal.SIGTERM)
        assert leaving.process.wait(TIMEOUT) == 0, f"{leaving.path.name} has failed"
        clients.start("consume", library, [setting])
        wait_until_steady(clients)


def check_owners(clients: history.Clients) -> None:
    changes = [(change, one.path.name) for one in clients.workers for change in one.changes]
    owners: dict[int, str] = {}
    for change, member in sorted(changes, key=lambda pair: pair[0].time):
        assert change.kind != "lost", f"{member} had {change}"
        for partition in change.partitions:
            owner = owners.pop(partition, member)
            assert owner == member, f"{member} had {change}, while {owner} owned {partition}"
            if change.kind == "assigned":
                owners[partition] = member


def migrate(cluster: history.Cluster, clients: history.Clients) -> None:
    library, assignor = GROUPS[clients.group]
    classic = f"partition.assignment.strategy={assignor}"
    cluster.command("topic", "create", clients.topic, "--partitions", str(PARTITIONS))
    for _ in range(MEMBERS):
        clients.start("consume", library, [classic])
    clients.start("produce", "confluent", ["send.interval.ms=20"])
    wait_until_steady(clients)
    roll(clients, library, NEW_PROTOCOL)
    wait_for_type(clients, ConsumerGroupType.CONSUMER)
    roll(clients, library, classic)
    wait_for_type(clients, ConsumerGroupType.CLASSIC)
    clients.stop_producers()
    history.finish(cluster, clients)
    check_owners(clients)
    history.say(f"{clients.group} has passed")


def main() -> None:
    parser = history.common_parser(__doc__)
    parser.add_argument("--groups", nargs="+", choices=GROUPS, default=list(GROUPS))
    options = parser.parse_args()
    if not options.jars:
        parser.error("--jars is required")
    with history.running(options) as (cluster, _), contextlib.ExitStack() as stack:
        pool = stack.enter_context(ThreadPoolExecutor(len(options.groups)))
        migrations = []
        for group in options.groups:
            clients = history.Clients(options.folder, options.jars, f"shop.{group}", group)
            stack.callback(clients.kill_all)
            migrations.append(pool.submit(migrate, cluster, clients))
        for migration in migrations:
            migration.result()
    print("passed")


main()
