// The client of beside_kafka.py. One JVM runs all commands, so that its code stays compiled.
//
// Each line of the input is a command, as words NAME=VALUE. The response is one line of JSON with the figures.
// Any failure ends the process.

import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.Future;
import java.util.concurrent.FutureTask;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.atomic.AtomicLong;
import java.util.concurrent.locks.LockSupport;
import java.util.stream.Collectors;
import java.util.stream.IntStream;
import java.util.stream.LongStream;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.admin.NewTopic;
import org.apache.kafka.clients.consumer.CloseOptions;
import org.apache.kafka.clients.consumer.ConsumerGroupMetadata;
import org.apache.kafka.clients.consumer.ConsumerRecords;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.consumer.OffsetAndMetadata;
import org.apache.kafka.clients.producer.Callback;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.clients.producer.RecordMetadata;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.ByteArrayDeserializer;
import org.apache.kafka.common.serialization.ByteArraySerializer;

final class KafkaLoad {
    private static final int PARTITIONS = 6;
    private static final short REPLICAS = 3;
    private static final int TRANSACTION_RECORDS = 10;
    private static final int TRANSACTION_PARTITIONS = 3;
    /** Each load runs this long before it is measured, to fill its pipeline. */
    private static final long LEAD_IN_NANOS = 200_000_000;
    /** For 5,000 records a second. */
    private static final long SEND_INTERVAL_NANOS = 200_000;
    private static final Duration WAIT_MAX = Duration.ofSeconds(60);
    /** An orderly close would wait for the last Fetch, which the server holds for 500 ms. */
    private static final CloseOptions AT_ONCE = CloseOptions.timeout(Duration.ZERO);
    private static final Map<String, Orders> ORDERS_BY_KIND = new HashMap<>();

    private final Map<String, String> arguments;
    private final String topic;

    private KafkaLoad(String line) {
        arguments = pairs(line, " ");
        topic = arguments.get("topic");
    }

    public static void main(String[] unused) throws Exception {
        Thread.setDefaultUncaughtExceptionHandler((thread, failure) -> {
            failure.printStackTrace();
            Runtime.getRuntime().halt(1);
        });
        var input = new BufferedReader(new InputStreamReader(System.in, UTF_8));
        for (String line = input.readLine(); line != null; line = input.readLine()) {
            System.out.println(new KafkaLoad(line).run().entrySet().stream()
                    .map(figure -> "\"" + figure.getKey() + "\":" + figure.getValue())
                    .collect(Collectors.joining(",", "{", "}")));
        }
    }

    private Map<String, Number> run() throws Exception {
        return switch (arguments.get("command")) {
            case "await-brokers" -> awaitBrokers();
            case "create" -> create();
            case "delete" -> delete();
            case "produce" -> produce();
            case "replay" -> replay();
            case "one-in-flight" -> oneInFlight();
            case "end-to-end" -> endToEnd();
            case "transactions" -> transactions();
            default -> throw new IllegalArgumentException("unknown command: " + arguments);
        };
    }

    /** A broker that is still fenced would lead no partition of a new topic. */
    private Map<String, Number> awaitBrokers() throws Exception {
        try (var admin = Admin.create(connection())) {
            long deadline = System.nanoTime() + WAIT_MAX.toNanos();
            while (admin.describeCluster().nodes().get().size() < REPLICAS) {
                require(System.nanoTime() < deadline, "a broker is missing");
                Thread.sleep(20);
            }
        }
        return Map.of();
    }

    private Map<String, Number> create() throws Exception {
        try (var admin = Admin.create(connection())) {
            admin.createTopics(List.of(new NewTopic(topic, PARTITIONS, REPLICAS).configs(settings()))).all().get();
        }
        // No turn pays for the garbage of the one before.
        System.gc();
        return Map.of();
    }

    private Map<String, Number> delete() throws Exception {
        try (var admin = Admin.create(connection())) {
            admin.deleteTopics(List.of(topic)).all().get();
        }
        return Map.of();
    }

    /** With `flush`, the figure `records` is what it has added to the topic. Without, the producer drops its backlog. */
    private Map<String, Number> produce() throws Exception {
        var orders = orders();
        var producer = readyProducer(orders);
        var acknowledged = new Acknowledgements();
        sendFor(LEAD_IN_NANOS, producer, orders, acknowledged);
        var start = sample(acknowledged.count());
        sendFor(measuredNanos(), producer, orders, acknowledged);
        var end = sample(acknowledged.count());
        if (Boolean.parseBoolean(arguments.get("flush"))) {
            producer.flush();
        }
        long records = PARTITIONS + acknowledged.count();
        producer.close(Duration.ZERO);
        return rates(start, end, records);
    }

    private void sendFor(long nanos, KafkaProducer<byte[], byte[]> producer, Orders orders, Callback callback) {
        for (long end = System.nanoTime() + nanos; System.nanoTime() < end; ) {
            producer.send(orders.next(topic), callback);
        }
    }

    /** The consumers divide the partitions among them, and each has a thread. */
    private Map<String, Number> replay() throws Exception {
        long expected = Long.parseLong(arguments.get("records"));
        int count = Integer.parseInt(arguments.get("consumers"));
        var consumers = new ArrayList<KafkaConsumer<byte[], byte[]>>();
        var replays = new ArrayList<FutureTask<Long>>();
        long stored = 0;
        for (int index = 0; index < count; index++) {
            var consumer = consumerAt(0, connection(), IntStream.iterate(index, one -> one < PARTITIONS, one -> one + count));
            long share = storedRecords(consumer);
            stored += share;
            consumers.add(consumer);
            replays.add(new FutureTask<>(() -> receiveAtLeast(consumer, share)));
        }
        var start = sample(0);
        replays.forEach(replay -> new Thread(replay).start());
        long received = 0;
        for (var replay : replays) {
            received += replay.get();
        }
        var end = sample(received);
        consumers.forEach(consumer -> consumer.close(AT_ONCE));
        require(received == expected && stored == expected,
                expected + " records were acknowledged, " + stored + " stored and " + received + " received");
        return rates(start, end, received);
    }

    private static long receiveAtLeast(KafkaConsumer<byte[], byte[]> consumer, long records) {
        long received = 0;
        while (received < records) {
            received += poll(consumer).count();
        }
        return received;
    }

    private Map<String, Number> oneInFlight() throws Exception {
        var orders = orders();
        var latencies = LongStream.builder();
        try (var producer = readyProducer(orders)) {
            long start = System.nanoTime() + LEAD_IN_NANOS;
            long end = start + measuredNanos();
            for (long sent = System.nanoTime(); sent < end; sent = System.nanoTime()) {
                producer.send(orders.next(topic)).get();
                if (sent >= start) {
                    latencies.add(System.nanoTime() - sent);
                }
            }
        }
        return percentiles(latencies.build());
    }

    /** A record's key is the time at which it was due, so a producer that falls behind hides no latency. */
    private Map<String, Number> endToEnd() throws Exception {
        var orders = orders();
        try (var producer = readyProducer(orders)) {
            var consumer = consumerAt(1, connection());
            var acknowledged = new Acknowledgements();
            long records = (LEAD_IN_NANOS + measuredNanos()) / SEND_INTERVAL_NANOS;
            long first = System.nanoTime();
            var latencies = new FutureTask<>(() -> receive(consumer, records, first + LEAD_IN_NANOS));
            new Thread(latencies).start();
            for (long index = 0; index < records; index++) {
                long due = first + index * SEND_INTERVAL_NANOS;
                while (System.nanoTime() < due) {
                    LockSupport.parkNanos(due - System.nanoTime());
                }
                byte[] key = Long.toString(due).getBytes(UTF_8);
                producer.send(new ProducerRecord<>(topic, key, orders.next(topic).value()), acknowledged);
            }
            producer.flush();
            require(acknowledged.count() == records, "a record was not acknowledged");
            return percentiles(latencies.get());
        }
    }

    private static LongStream receive(KafkaConsumer<byte[], byte[]> consumer, long records, long start) {
        var latencies = LongStream.builder();
        for (long received = 0; received < records; ) {
            for (var record : poll(consumer)) {
                long due = Long.parseLong(new String(record.key(), UTF_8));
                if (due >= start) {
                    latencies.add(System.nanoTime() - due);
                }
                received++;
            }
        }
        consumer.close(AT_ONCE);
        return latencies.build();
    }

    /** The figures count transactions. All producers commit offsets of one group, like the threads of one application. */
    private Map<String, Number> transactions() throws Exception {
        readyProducer(orders()).close();
        var settings = connection();
        settings.putAll(Map.of("group.id", "load", "enable.auto.commit", false, "isolation.level", "read_committed"));
        var consumer = consumerAt(1, settings);
        var committed = new AtomicLong();
        var isStopping = new AtomicBoolean();
        var threads = new ArrayList<Thread>();
        for (int index = 0; index < Integer.parseInt(arguments.get("producers")); index++) {
            var transactor = new Transactor(index, consumer.groupMetadata(), committed);
            // The first transaction connects the producer, and waits until Kafka has its internal topics.
            transactor.commitOne();
            threads.add(new Thread(() -> transactor.commitUntil(isStopping)));
        }
        threads.forEach(Thread::start);
        Thread.sleep(LEAD_IN_NANOS / 1_000_000);
        var start = sample(committed.get());
        Thread.sleep(measuredNanos() / 1_000_000);
        var end = sample(committed.get());
        isStopping.set(true);
        for (var thread : threads) {
            thread.join();
        }

        long expected = committed.get() * TRANSACTION_RECORDS;
        long received = 0;
        // A poll that finds only markers returns no record.
        for (long deadline = System.nanoTime() + WAIT_MAX.toNanos(); received < expected && System.nanoTime() < deadline; ) {
            received += consumer.poll(WAIT_MAX).count();
        }
        consumer.close(AT_ONCE);
        require(received == expected, expected + " records were committed, and " + received + " received");
        return rates(start, end, expected);
    }

    /** A transactional producer with default settings. */
    private final class Transactor {
        private final KafkaProducer<byte[], byte[]> producer;
        private final Orders orders = orders();
        private final int firstPartition;
        private final ConsumerGroupMetadata group;
        private final AtomicLong committed;
        private long offset;

        Transactor(int index, ConsumerGroupMetadata group, AtomicLong committed) {
            this.group = group;
            this.committed = committed;
            firstPartition = index % PARTITIONS;
            var settings = connection();
            settings.put("transactional.id", "load-" + index);
            settings.putAll(settings());
            producer = new KafkaProducer<>(settings, new ByteArraySerializer(), new ByteArraySerializer());
            producer.initTransactions();
        }

        void commitUntil(AtomicBoolean isStopping) {
            while (!isStopping.get()) {
                commitOne();
            }
            producer.close();
        }

        void commitOne() {
            producer.beginTransaction();
            for (int index = 0; index < TRANSACTION_RECORDS; index++) {
                int order = (int) ((offset * TRANSACTION_RECORDS + index) % Orders.COUNT);
                int partition = (firstPartition + index % TRANSACTION_PARTITIONS) % PARTITIONS;
                producer.send(new ProducerRecord<>(topic, partition, orders.keys[order], orders.values[order]));
            }
            offset++;
            producer.sendOffsetsToTransaction(Map.of(new TopicPartition(topic, firstPartition), new OffsetAndMetadata(offset)), group);
            producer.commitTransaction();
            committed.incrementAndGet();
        }
    }

    /** Writes one record to each partition, so that the producer is connected and the followers have the topic. */
    private KafkaProducer<byte[], byte[]> readyProducer(Orders orders) throws Exception {
        var settings = connection();
        settings.put("acks", "all");
        settings.putAll(settings());
        var producer = new KafkaProducer<>(settings, new ByteArraySerializer(), new ByteArraySerializer());
        var sends = new ArrayList<Future<RecordMetadata>>();
        for (int partition = 0; partition < PARTITIONS; partition++) {
            var order = orders.next(topic);
            sends.add(producer.send(new ProducerRecord<>(topic, partition, order.key(), order.value())));
        }
        for (var send : sends) {
            send.get();
        }
        return producer;
    }

    private KafkaConsumer<byte[], byte[]> consumerAt(long offset, Map<String, Object> settings) {
        return consumerAt(offset, settings, IntStream.range(0, PARTITIONS));
    }

    /** A consumer of these partitions that is connected to their leaders, and has fetched nothing. */
    private KafkaConsumer<byte[], byte[]> consumerAt(long offset, Map<String, Object> settings, IntStream indexes) {
        var consumer = new KafkaConsumer<>(settings, new ByteArrayDeserializer(), new ByteArrayDeserializer());
        var partitions = indexes.mapToObj(index -> new TopicPartition(topic, index)).toList();
        consumer.assign(partitions);
        partitions.forEach(partition -> consumer.seek(partition, offset));
        consumer.beginningOffsets(partitions);
        return consumer;
    }

    private static long storedRecords(KafkaConsumer<byte[], byte[]> consumer) {
        return consumer.endOffsets(consumer.assignment()).values().stream().mapToLong(Long::longValue).sum();
    }

    private static ConsumerRecords<byte[], byte[]> poll(KafkaConsumer<byte[], byte[]> consumer) {
        var records = consumer.poll(WAIT_MAX);
        require(!records.isEmpty(), "records are missing");
        return records;
    }

    private record Sample(long records, long nanos, long serverCpuNanos) {}

    private Sample sample(long records) {
        return new Sample(records, System.nanoTime(), Arrays.stream(arguments.get("processes").split(","))
                .map(id -> ProcessHandle.of(Long.parseLong(id)).orElseThrow())
                .mapToLong(server -> server.info().totalCpuDuration().orElseThrow().toNanos())
                .sum());
    }

    private static Map<String, Number> rates(Sample start, Sample end, long records) {
        long measured = end.records - start.records;
        require(measured > 0, "no record was measured: raise --seconds");
        return Map.of(
                "per_second", measured * 1e9 / (end.nanos - start.nanos),
                "cpu_us", (end.serverCpuNanos - start.serverCpuNanos) / 1e3 / measured,
                "records", records);
    }

    private static Map<String, Number> percentiles(LongStream nanos) {
        long[] sorted = nanos.sorted().toArray();
        require(sorted.length > 0, "no record was measured: raise --seconds");
        return Map.of("p50_ms", sorted[sorted.length / 2] / 1e6, "p99_ms", sorted[(int) (sorted.length * 0.99)] / 1e6);
    }

    private Map<String, Object> connection() {
        return new HashMap<>(Map.of("bootstrap.servers", arguments.get("brokers")));
    }

    private Map<String, String> settings() {
        return pairs(arguments.get("settings"), ",");
    }

    private long measuredNanos() {
        return (long) (Double.parseDouble(arguments.get("seconds")) * 1e9);
    }

    private Orders orders() {
        int bytes = Integer.parseInt(arguments.get("bytes"));
        String values = arguments.get("values");
        return ORDERS_BY_KIND.computeIfAbsent(
                values + bytes, kind -> values.equals("random") ? Orders.withRandomValues(bytes) : new Orders(bytes));
    }

    private static Map<String, String> pairs(String text, String separator) {
        return Arrays.stream(text.split(separator))
                .filter(pair -> !pair.isEmpty())
                .map(pair -> pair.split("=", 2))
                .collect(Collectors.toMap(pair -> pair[0], pair -> pair[1]));
    }

    private static void require(boolean condition, String failure) {
        if (!condition) {
            throw new IllegalStateException(failure);
        }
    }

    private static final class Acknowledgements implements Callback {
        private final AtomicLong count = new AtomicLong();
        private volatile Exception failure;

        @Override
        public void onCompletion(RecordMetadata metadata, Exception exception) {
            if (exception == null) {
                count.incrementAndGet();
            } else {
                failure = exception;
            }
        }

        /** Throws if a send has failed. */
        long count() throws Exception {
            if (failure != null) {
                throw failure;
            }
            return count.get();
        }
    }
}
