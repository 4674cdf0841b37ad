"""A consumer for losses.py: `reader.py ADDRESSES TOPIC assign|subscribe [NAME=VALUE]...`.

It reads partition 0, and prints the value of each record. At a reset that its policy forbids, it
prints `truncated`, and ends.
"""

import sys

from confluent_kafka import Consumer, KafkaError, TopicPartition


def main() -> None:
    addresses, topic, mode, *pairs = sys.argv[1:]
    settings = dict(pair.split("=", 1) for pair in pairs)
    consumer = Consumer({"bootstrap.servers": addresses, **settings})
    if mode == "assign":
        consumer.assign([TopicPartition(topic, 0)])
    else:
        consumer.subscribe([topic])
    while True:
        message = consumer.poll(0.2)
        if message is None:
            continue
        error = message.error()
        if error is None:
            print((message.value() or b"").decode(), flush=True)
        elif error.code() == KafkaError._AUTO_OFFSET_RESET:
            print("truncated", flush=True)
            sys.exit(str(error))


if __name__ == "__main__":
    main()
