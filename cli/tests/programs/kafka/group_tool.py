"""Kafka's own `kafka-consumer-groups` lists and describes a group of each protocol."""

import subprocess

import history
from history import GROUP, PARTITIONS, TOPIC

MEMBERS = 2
CLASSIC_GROUP = "old"


def ask(jars: str, *arguments: str) -> list[dict[str, str]]:
    """The rows of the table that the tool prints."""
    command = ["java", "-XX:TieredStopAtLevel=1", "-cp", f"{jars}/*"]
    command += ["org.apache.kafka.tools.consumer.group.ConsumerGroupCommand"]
    command += ["--bootstrap-server", history.addresses(), *arguments]
    printed = subprocess.check_output(command, text=True, timeout=history.TIMEOUT)
    print(printed)
    # The coordinator is the only column with a space, before its id.
    lines = [line.replace(" (", "(").split() for line in printed.splitlines() if line.strip()]
    titles, *rows = [[word for word in line if not word.startswith("(")] for line in lines]
    return [dict(zip(titles, row, strict=True)) for row in rows]


def check(jars: str, records: int) -> None:
    groups = ask(jars, "--list", "--type", "--state")
    listed = {row["GROUP"]: (row["TYPE"], row["STATE"]) for row in groups}
    assert listed == {GROUP: ("Consumer", "Stable"), CLASSIC_GROUP: ("Classic", "Stable")}, listed
    assert [row["GROUP"] for row in ask(jars, "--list", "--type", "consumer")] == [GROUP]

    rows = ask(jars, "--describe", "--all-groups")
    for group, members in ((GROUP, MEMBERS), (CLASSIC_GROUP, 1)):
        offsets = [row for row in rows if row["GROUP"] == group and row["TOPIC"] == TOPIC]
        assert sorted(int(row["PARTITION"]) for row in offsets) == list(range(PARTITIONS)), group
        assert sum(int(row["CURRENT-OFFSET"]) for row in offsets) == records, group
        assert len({row["CONSUMER-ID"] for row in offsets}) == members, group

    describe = ["--describe", "--group", GROUP, "--verbose"]
    (state,) = ask(jars, *describe, "--state")
    assert (state["ASSIGNMENT-STRATEGY"], state["#MEMBERS"]) == ("uniform", str(MEMBERS)), state
    for member in ask(jars, *describe, "--members"):
        assert member["#PARTITIONS"] == str(PARTITIONS // MEMBERS), member
        assert member["CURRENT-ASSIGNMENT"] == member["TARGET-ASSIGNMENT"], member


def main() -> None:
    parser = history.common_parser(__doc__)
    options = parser.parse_args()
    if not options.jars:
        parser.error("--jars is required, with those of Kafka's tools")
    with history.running(options) as (cluster, clients):
        for _ in range(MEMBERS):
            clients.start("consume", "confluent", [history.NEW_PROTOCOL])
        classic = history.Clients(options.folder, options.jars, group=CLASSIC_GROUP)
        try:
            classic.start_group("confluent", 1)
            clients.wait_for_equal_shares()
            clients.start("produce", "confluent")
            clients.wait_for("all partitions", lambda: len(clients.delivered_at) == PARTITIONS)
            clients.stop_producers()
            history.finish(cluster, clients)
            check(options.jars, len(clients.acknowledged))
        finally:
            classic.kill_all()
    print("passed")


main()
