// The clients that come and go beside the live load, and the administration of the topics.
//
// A command that starts clients responds at once. They end by themselves after `seconds`.

import java.time.Duration;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.atomic.LongAdder;
import java.util.stream.Collectors;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.admin.CreateTopicsOptions;
import org.apache.kafka.clients.admin.DescribeTopicsOptions;
import org.apache.kafka.clients.admin.NewTopic;
import org.apache.kafka.clients.admin.OffsetSpec;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.errors.RetriableException;

final class SideLoad {
    private static final short REPLICAS = 3;
    private static final int SET_UP_MILLIS_MAX = 180_000;
    private static final int QUESTION_MILLIS_MAX = 3_000;
    private static final int FROM_THE_OLDEST = -1;

    private final Access access;
    private final Admin admin;
    private final LongAdder replayed = new LongAdder();
    private final LongAdder replayedAltered = new LongAdder();
    private final LongAdder slowBytes = new LongAdder();
    private final List<Flow> wideFlows = new ArrayList<>();

    private SideLoad(Access access) {
        this.access = access;
        admin = access.admin();
    }

    public static void main(String[] arguments) throws Exception {
        Commands.serve(new SideLoad(Access.of(arguments))::handle);
    }

    private Map<?, ?> handle(Commands.Command command) throws Exception {
        switch (command.text("command")) {
            case "create" -> create(command);
            case "replay" -> startReplays(command);
            case "read-all" -> {
                return new WholeRead(command).run(access);
            }
            case "slow" -> new SlowConsumers(access, admin, command.text("topic"), command.endNanos(), slowBytes)
                    .start(command.number("consumers"));
            case "wide" -> startWide(command);
            case "leader" -> {
                return Map.of("node", leader(command.text("topic")));
            }
            case "in-sync" -> {
                return Map.of("all", areInSync(Arrays.asList(command.text("topics").split(","))));
            }
            case "sample" -> {
                long acknowledged = wideCounts().getOrDefault("acknowledged", 0L);
                return Map.of("replayed", replayed.sum(), "slow_bytes", slowBytes.sum(), "wide", acknowledged);
            }
            case "finish" -> {
                awaitWideFlows();
                return Map.of("wide", wideCounts(), "replays", Map.of("altered", replayedAltered.sum()));
            }
            default -> throw new IllegalArgumentException("unknown command: " + command);
        }
        return Map.of();
    }

    /** Ends when the leader of each partition responds. */
    private void create(Commands.Command command) throws Exception {
        long deadline = System.currentTimeMillis() + SET_UP_MILLIS_MAX;
        // A broker that is still fenced would lead no partition.
        while (admin.describeCluster().nodes().get().size() < REPLICAS && System.currentTimeMillis() < deadline) {
            Thread.sleep(100);
        }
        var settings = Arrays.stream(command.text("settings").split(","))
                .map(setting -> setting.split("=", 2))
                .collect(Collectors.toMap(pair -> pair[0], pair -> pair[1]));
        var topic = new NewTopic(command.text("topic"), command.number("partitions"), REPLICAS).configs(settings);
        admin.createTopics(List.of(topic), new CreateTopicsOptions().timeoutMs(SET_UP_MILLIS_MAX)).all().get();
        var ends = Access.partitions(topic.name(), topic.numPartitions()).stream()
                .collect(Collectors.toMap(partition -> partition, partition -> OffsetSpec.latest()));
        while (true) {
            try {
                admin.listOffsets(ends).all().get();
                return;
            } catch (ExecutionException failure) {
                if (!(failure.getCause() instanceof RetriableException) || System.currentTimeMillis() > deadline) {
                    throw failure;
                }
                Thread.sleep(500);
            }
        }
    }

    private int leader(String topic) throws Exception {
        return admin.describeTopics(List.of(topic)).allTopicNames().get().get(topic).partitions().get(0).leader().id();
    }

    private boolean areInSync(List<String> topics) throws InterruptedException {
        try {
            var options = new DescribeTopicsOptions().timeoutMs(QUESTION_MILLIS_MAX);
            return admin.describeTopics(topics, options).allTopicNames().get().values().stream()
                    .flatMap(topic -> topic.partitions().stream())
                    .allMatch(partition -> partition.isr().size() == REPLICAS);
        } catch (ExecutionException noResponse) {
            return false;
        }
    }

    private void startReplays(Commands.Command command) {
        int consumers = command.number("consumers");
        long recordNanos = Commands.SECOND_NANOS * consumers / command.number("rate");
        long endNanos = command.endNanos();
        var shares = Access.partitions(command.text("topic"), command.number("partitions")).stream()
                .collect(Collectors.groupingBy(partition -> partition.partition() % consumers));
        int behind = command.words().containsKey("behind") ? command.number("behind") : FROM_THE_OLDEST;
        shares.forEach((index, share) -> Commands.inBackground(() -> replay("replay-" + index, share, behind, recordNanos, endNanos)));
    }

    private static void rewind(KafkaConsumer<?, ?> consumer, List<TopicPartition> share, int behind) {
        if (behind == FROM_THE_OLDEST) {
            consumer.seekToBeginning(share);
        } else {
            consumer.endOffsets(share).forEach((partition, end) -> consumer.seek(partition, Math.max(0, end - behind)));
        }
    }

    /** Each pass begins `behind` records before the end of each partition, and ends at the first record that is newer than the pass. */
    private void replay(String id, List<TopicPartition> share, int behind, long recordNanos, long endNanos) {
        try (var consumer = access.consumer(id, Map.of())) {
            consumer.assign(share);
            rewind(consumer, share, behind);
            long passMillis = System.currentTimeMillis();
            long dueNanos = System.nanoTime();
            while (System.nanoTime() < endNanos) {
                var records = consumer.poll(Duration.ofMillis(500));
                long newestMillis = 0;
                for (var record : records) {
                    newestMillis = Math.max(newestMillis, record.timestamp());
                    if (Records.serialOf(record) == Records.NOT_INTACT) {
                        replayedAltered.increment();
                    }
                }
                replayed.add(records.count());
                if (newestMillis > passMillis) {
                    rewind(consumer, share, behind);
                    passMillis = System.currentTimeMillis();
                }
                dueNanos += records.count() * recordNanos;
                Commands.sleepUntil(Math.min(dueNanos, endNanos));
            }
        }
    }

    private Map<String, Long> wideCounts() {
        var sums = new HashMap<String, Long>();
        wideFlows.forEach(flow -> flow.ledger.counts().forEach((name, count) -> sums.merge(name, count, Long::sum)));
        return sums;
    }

    private void awaitWideFlows() throws InterruptedException {
        for (var flow : wideFlows) {
            flow.awaitEnd();
        }
    }

    private void startWide(Commands.Command command) throws InterruptedException {
        // The flows have the same serial numbers, so each begins behind the records of the one before.
        awaitWideFlows();
        var schedule = new Flow.Schedule(command.text("topic"), command.number("partitions"), command.number("producers"),
                command.number("burst"), command.number("rate"), command.number("seconds"));
        // This consumer only checks, so it asks seldom.
        var consumer = access.consumer("wide", Map.of("fetch.min.bytes", 4 << 20, "fetch.max.wait.ms", 1000));
        var partitions = Access.partitions(schedule.topic(), schedule.partitions());
        consumer.assign(partitions);
        consumer.endOffsets(partitions).forEach(consumer::seek);
        // Most batches have one record. With the default size, their buffers would take gigabytes.
        wideFlows.add(new Flow(schedule, index -> access.producer("wide-" + index, Map.of("batch.size", 2560)), consumer));
    }
}
