// The producer and the group whose delays the soak measures. They have a JVM of their own, which no other client's garbage can pause.

import java.time.Duration;
import java.util.List;
import java.util.Map;

final class LiveLoad {
    private static final long JOIN_NANOS_MAX = 120 * Commands.SECOND_NANOS;

    private final Access access;
    private Flow flow;

    private LiveLoad(Access access) {
        this.access = access;
    }

    public static void main(String[] arguments) throws Exception {
        Commands.serve(new LiveLoad(Access.of(arguments))::handle);
    }

    private Map<?, ?> handle(Commands.Command command) throws InterruptedException {
        return switch (command.text("command")) {
            case "start" -> start(command);
            case "sample" -> Map.of(
                    "counts", flow.ledger.counts(),
                    "delays", Map.of("acknowledged", flow.acknowledgements.take(), "delivered", flow.deliveries.take()));
            case "finish" -> {
                flow.awaitEnd();
                yield flow.ledger.counts();
            }
            default -> throw new IllegalArgumentException("unknown command: " + command);
        };
    }

    /** The schedule begins with the response. */
    private Map<?, ?> start(Commands.Command command) {
        var schedule = new Flow.Schedule(
                command.text("topic"), command.number("partitions"), 1, 1, command.number("rate"), command.number("seconds"));
        var consumer = access.consumer("live", Map.of("group.id", "soak"));
        consumer.subscribe(List.of(schedule.topic()));
        long deadline = System.nanoTime() + JOIN_NANOS_MAX;
        while (consumer.assignment().size() < schedule.partitions()) {
            if (System.nanoTime() > deadline) {
                throw new IllegalStateException("the consumer got no partitions");
            }
            consumer.poll(Duration.ofMillis(100));
        }
        var producer = access.producer("live", Map.of());
        producer.partitionsFor(schedule.topic());
        flow = new Flow(schedule, index -> producer, consumer);
        return Map.of();
    }
}
