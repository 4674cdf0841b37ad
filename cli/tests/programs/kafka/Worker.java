import java.io.PrintStream;
import java.math.BigDecimal;
import java.time.Duration;
import java.util.Arrays;
import java.util.Collection;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.StringJoiner;
import java.util.stream.Stream;
import org.apache.kafka.clients.consumer.ConsumerRebalanceListener;
import org.apache.kafka.clients.consumer.ConsumerRecords;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.consumer.OffsetAndMetadata;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.KafkaException;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.errors.AuthorizationException;
import org.apache.kafka.common.errors.OutOfOrderSequenceException;
import org.apache.kafka.common.errors.ProducerFencedException;
import org.apache.kafka.common.errors.TimeoutException;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

/**
 * Like workers.py, with Java's client: {@code Worker ROLE ADDRESSES TOPIC GROUP [NAME=VALUE]...}.
 * A consumer commits after each poll.
 */
public final class Worker {
    private static final PrintStream EVENTS = System.out;
    private static final long STEP_INTERVAL_MS = 50;
    private static final Duration POLL_TIMEOUT = Duration.ofMillis(200);

    private static volatile boolean stopping;

    private Worker() {}

    private static final class Rebalances implements ConsumerRebalanceListener {
        @Override
        public void onPartitionsAssigned(Collection<TopicPartition> partitions) {
            note("assigned", partitions);
        }

        @Override
        public void onPartitionsRevoked(Collection<TopicPartition> partitions) {
            note("revoked", partitions);
        }

        @Override
        public void onPartitionsLost(Collection<TopicPartition> partitions) {
            note("lost", partitions);
        }

        private static void note(String change, Collection<TopicPartition> partitions) {
            var numbers = partitions.stream().map(TopicPartition::partition);
            report(Stream.concat(Stream.of(change), numbers).toArray());
        }
    }

    public static void main(String[] arguments) {
        // A logging library among the jars would write between the events.
        System.setOut(System.err);
        Thread main = Thread.currentThread();
        Runtime.getRuntime().addShutdownHook(new Thread(() -> stop(main)));
        int status = 0;
        try {
            run(arguments);
        } catch (InterruptedException | RuntimeException error) {
            error.printStackTrace();
            status = 1;
        }
        // After SIGTERM, any other way to end has the status 143.
        Runtime.getRuntime().halt(status);
    }

    private static void run(String[] arguments) throws InterruptedException {
        Map<String, Object> settings = new HashMap<>();
        for (String setting : Arrays.copyOfRange(arguments, 4, arguments.length)) {
            String[] parts = setting.split("=", 2);
            settings.put(parts[0], parts[1]);
        }
        settings.put("bootstrap.servers", arguments[1]);
        if (settings.containsKey("token")) {
            logIn(settings);
        }
        switch (arguments[0]) {
            case "produce" -> produce(settings, arguments[2]);
            case "consume" -> consume(settings, arguments[2], arguments[3]);
            case "copy" -> copy(settings, arguments[2], arguments[3]);
            default -> throw new IllegalArgumentException("no role is called " + arguments[0]);
        }
    }

    private static void logIn(Map<String, Object> settings) {
        String login = "org.apache.kafka.common.security.plain.PlainLoginModule required"
                + " username=\"shop\" password=\"" + settings.remove("token") + "\";";
        settings.put("security.protocol", "SASL_SSL");
        settings.put("ssl.truststore.type", "PEM");
        settings.put("ssl.truststore.location", settings.remove("ca"));
        settings.put("sasl.mechanism", "PLAIN");
        settings.put("sasl.jaas.config", login);
    }

    private static void stop(Thread main) {
        stopping = true;
        try {
            main.join();
        } catch (InterruptedException error) {
            error.printStackTrace();
        }
    }

    private static void report(Object... event) {
        StringJoiner line = new StringJoiner(", ", "[", "]");
        line.add(BigDecimal.valueOf(System.currentTimeMillis(), 3).toPlainString());
        for (Object part : event) {
            // The replaced characters are those that JSON would have to escape.
            String text = part.toString().replaceAll("[\"\\\\\\p{Cntrl}]", " ");
            line.add(part instanceof Number ? text : '"' + text + '"');
        }
        EVENTS.println(line);
    }

    private static void produce(Map<String, Object> settings, String topic)
            throws InterruptedException {
        long intervalMs = Long.parseLong((String) settings.getOrDefault("send.interval.ms", "10"));
        var text = new StringSerializer();
        try (var producer = new KafkaProducer<>(settings, text, text)) {
            for (long number = 0; !stopping; number++) {
                String value = "java " + number;
                report("sent", value);
                producer.send(new ProducerRecord<>(topic, value, value), (sent, error) -> {
                    if (error == null) {
                        report("acknowledged", value, sent.partition(), sent.offset());
                    } else {
                        report("failed", value, error);
                    }
                });
                Thread.sleep(intervalMs);
            }
        }
    }

    private static KafkaConsumer<String, String> join(
            Map<String, Object> settings, String topic, String group) {
        settings.put("group.id", group);
        settings.put("auto.offset.reset", "earliest");
        settings.put("enable.auto.commit", false);
        var text = new StringDeserializer();
        var consumer = new KafkaConsumer<>(settings, text, text);
        consumer.subscribe(List.of(topic), new Rebalances());
        return consumer;
    }

    private static void consume(Map<String, Object> settings, String topic, String group) {
        try (var consumer = join(settings, topic, group)) {
            while (!stopping) {
                for (var got : consumer.poll(POLL_TIMEOUT)) {
                    report("received", got.value(), got.partition(), got.offset());
                }
                try {
                    consumer.commitSync();
                } catch (KafkaException error) {
                    report("uncommitted", error);
                }
            }
        }
    }

    private static void copy(Map<String, Object> settings, String topic, String group)
            throws InterruptedException {
        Map<String, Object> transactional = new HashMap<>(settings);
        transactional.put("transactional.id", group);
        var text = new StringSerializer();
        try (var producer = new KafkaProducer<>(transactional, text, text);
                var consumer = join(settings, topic, group)) {
            retrying(producer::initTransactions);
            while (!stopping) {
                var batch = consumer.poll(POLL_TIMEOUT);
                if (batch.isEmpty()) {
                    continue;
                }
                if (transact(producer, consumer, batch)) {
                    batch.forEach(got -> report("copied", got.value()));
                    continue;
                }
                retrying(producer::abortTransaction);
                for (var partition : batch.partitions()) {
                    consumer.seek(partition, batch.records(partition).get(0).offset());
                }
            }
        }
    }

    /** Returns whether it has committed. If not, the transaction needs an abort. */
    private static boolean transact(
            KafkaProducer<String, String> producer,
            KafkaConsumer<String, String> consumer,
            ConsumerRecords<String, String> batch)
            throws InterruptedException {
        Map<TopicPartition, OffsetAndMetadata> offsets = new HashMap<>();
        producer.beginTransaction();
        try {
            for (var got : batch) {
                String copies = got.topic() + ".copies";
                producer.send(new ProducerRecord<>(copies, got.partition(), null, got.value()));
                var partition = new TopicPartition(got.topic(), got.partition());
                offsets.put(partition, new OffsetAndMetadata(got.offset() + 1));
            }
            Thread.sleep(STEP_INTERVAL_MS);
            producer.sendOffsetsToTransaction(offsets, consumer.groupMetadata());
            Thread.sleep(STEP_INTERVAL_MS);
            retrying(producer::commitTransaction);
            return true;
        } catch (ProducerFencedException | AuthorizationException | OutOfOrderSequenceException e) {
            // The manual of the producer calls these fatal.
            throw e;
        } catch (KafkaException error) {
            report("aborted", error);
            return false;
        }
    }

    /** After a timeout, the producer permits only the same call. */
    private static void retrying(Runnable call) {
        while (true) {
            try {
                call.run();
                return;
            } catch (TimeoutException error) {
                error.printStackTrace();
            }
        }
    }
}
