"""Three brokers of Apache Kafka in the place of production.py, to tell whose fault a failure is.

As in Cairnlog, one broker leads all partitions and coordinates all groups and transactions, so a
fault of that broker meets every client. Timeouts have their defaults.
"""

import json
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import history
from confluent_kafka import ElectionType, KafkaException
from confluent_kafka.admin import AdminClient
from confluent_kafka.cimpl import NewTopic
from history import KAFKA_PORT, NODES, TIMEOUT, eventually, host
from production import ProductionCluster

CONTROLLER_PORT, BROKER_PORT = history.PEER_PORT, history.HTTP_PORT
CLUSTER_ID = "AAAAAAAAQACAAAAAAAAAAQ"
INTERNAL_TOPICS = ["__consumer_offsets", "__transaction_state"]


class RealKafka(ProductionCluster):
    def __init__(self, program: str, folder: Path, jars: str) -> None:
        super().__init__(program, folder)
        self.java = ["java", "-Xmx512m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1"]
        self.java += [f"-Djava.io.tmpdir={folder}", "-cp", f"{jars}/*"]

    def properties(self, node: int) -> dict[str, object]:
        tls = self.folder / f"tls/node-{node}"
        keystore = self.folder / f"keystore-{node}.pem"
        keystore.write_text((tls / "key.pem").read_text() + (tls / "cert.pem").read_text())
        ports = {"CLIENT": KAFKA_PORT, "BROKER": BROKER_PORT, "CONTROLLER": CONTROLLER_PORT}
        listeners = (f"{name}://{host(node)}:{port}" for name, port in ports.items())
        voters = (f"{voter}@{host(voter)}:{CONTROLLER_PORT}" for voter in NODES)
        protocols = "CLIENT:SASL_SSL,BROKER:PLAINTEXT,CONTROLLER:PLAINTEXT"
        login = "org.apache.kafka.common.security.plain.PlainLoginModule required"
        return {
            "node.id": node,
            "process.roles": "broker,controller",
            "log.dirs": self.folder / f"log-{node}",
            "controller.quorum.voters": ",".join(voters),
            "listeners": ",".join(listeners),
            "listener.security.protocol.map": protocols,
            "controller.listener.names": "CONTROLLER",
            "inter.broker.listener.name": "BROKER",
            "ssl.keystore.type": "PEM",
            "ssl.keystore.location": keystore,
            "sasl.enabled.mechanisms": "PLAIN",
            "listener.name.client.plain.sasl.jaas.config": f'{login} user_shop="{self.token}";',
            "min.insync.replicas": 2,
            "auto.leader.rebalance.enable": "false",
            "offsets.topic.num.partitions": 1,
            "transaction.state.log.num.partitions": 1,
        }

    def start(self, node: int) -> None:
        path = self.folder / f"node-{node}.properties"
        if not path.exists():
            path.write_text("".join(f"{k}={v}\n" for k, v in self.properties(node).items()))
            self.run_tool("kafka.tools.StorageTool", "format", "-t", CLUSTER_ID, "-c", str(path))
        with open(self.folder / f"node-{node}.err", "ab") as errors:
            command = [*self.java, "kafka.Kafka", str(path)]
            self.nodes[node] = history.spawn(command, stdout=errors, stderr=errors)

    def run_tool(self, *arguments: str) -> None:
        subprocess.run([*self.java, *arguments], check=True, capture_output=True, timeout=TIMEOUT)

    def start_all(self) -> None:
        super().start_all()
        self.create_topics(INTERNAL_TOPICS, 1)

    def admin(self, node: int) -> AdminClient:
        return AdminClient({"bootstrap.servers": f"{host(node)}:{BROKER_PORT}", "log_level": 0})

    def partitions(self, node: int) -> dict[tuple[str, int], Any] | None:
        """The metadata of each partition at one broker, if it responds."""
        try:
            topics = self.admin(node).list_topics(timeout=2).topics
        except KafkaException:
            return None
        return {
            (name, number): partition
            for name, topic in topics.items()
            for number, partition in topic.partitions.items()
        }

    def leader(self, log: int = 1, among: Sequence[int] = NODES) -> int:
        def ask() -> int | None:
            partitions = self.partitions(among[0])
            if partitions is None:
                return None
            # The first topics make the first node the leader.
            leaders = {one.leader for one in partitions.values()} or {NODES[0]}
            return leaders.pop() if len(leaders) == 1 and leaders <= set(among) else None

        return int(eventually("one leader of all partitions", ask))

    def wait_until_ready(self) -> None:
        def is_ready(node: int) -> bool:
            assert self.nodes[node].poll() is None, f"node {node} has ended"
            partitions = self.partitions(node)
            if partitions is None:
                return False
            return all(len(one.isrs) == len(NODES) for one in partitions.values())

        eventually("all brokers", lambda: all(map(is_ready, NODES)))

    def new_topic(self, name: str, partitions: int) -> NewTopic:
        replicas = replicas_led_by(self.leader())
        return NewTopic(name, partitions, replica_assignment=[replicas] * partitions)

    def hand_over(self) -> None:
        successor = min(set(NODES) - {self.leader()})
        moves = [
            {"topic": topic, "partition": number, "replicas": replicas_led_by(successor)}
            for topic, number in eventually("the partitions", lambda: self.partitions(successor))
        ]
        plan = self.folder / "reassignment.json"
        plan.write_text(json.dumps({"version": 1, "partitions": moves}))
        self.run_tool(
            "org.apache.kafka.tools.reassign.ReassignPartitionsCommand",
            f"--bootstrap-server={host(successor)}:{BROKER_PORT}",
            f"--reassignment-json-file={plan}",
            "--execute",
        )
        admin = self.admin(successor)
        admin.elect_leaders(ElectionType.PREFERRED).result(TIMEOUT)
        self.leader(among=[successor])

    def restart(self, node: int) -> None:
        history.say(f"restart node {node}: {self.leaders()}")
        self.nodes[node].terminate()
        self.nodes[node].wait(TIMEOUT)
        self.start(node)
        self.wait_until_ready()


def replicas_led_by(leader: int) -> list[int]:
    return [leader, *(node for node in NODES if node != leader)]
