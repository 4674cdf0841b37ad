// Prints the offset and the value of each record of a partition, as a member of a group:
// node-keys.mjs ADDRESSES TOPIC END LIBRARY. The group has the name of the library.
// keys.py runs it.
import { Consumer } from "@platformatic/kafka";
import kafkajs from "kafkajs";

// @platformatic/kafka needs this function of Node.js 22, and Debian has version 20.
Promise.withResolvers ??= () => {
  const parts = {};
  parts.promise = new Promise((resolve, reject) => Object.assign(parts, { resolve, reject }));
  return parts;
};

const [addresses, topic, end, groupId] = process.argv.slice(2);
const brokers = addresses.split(",");

function receive({ offset, value }) {
  const line = `${JSON.stringify([Number(offset), value.toString()])}\n`;
  process.stdout.write(line, () => {
    if (Number(offset) + 1 === Number(end)) process.exit(0);
  });
}

if (groupId === "kafkajs") {
  const kafka = new kafkajs.Kafka({ brokers, logLevel: kafkajs.logLevel.NOTHING });
  const consumer = kafka.consumer({ groupId });
  await consumer.connect();
  await consumer.subscribe({ topics: [topic] });
  await consumer.run({ eachMessage: async ({ message }) => receive(message) });
} else {
  const consumer = new Consumer({ clientId: groupId, bootstrapBrokers: brokers, groupId });
  const stream = await consumer.consume({ topics: [topic], mode: "committed" });
  stream.on("data", receive);
}
