// One consumer that reads the live topic from offset 0 to its end at full speed, and checks each record and each offset.

import java.time.Duration;
import java.util.HashMap;
import java.util.Map;

final class WholeRead {
    /** It gives up if it gets no record for this long. */
    private static final long PATIENCE_NANOS = 120 * Commands.SECOND_NANOS;
    private static final long MILLI_NANOS = 1_000_000;

    private final Commands.Command command;
    private final Ledger ledger;
    private final long[] nextOffsets;
    /** The records with a lower serial number are timed apart. */
    private final int cold;
    private long received;
    private long misplaced;
    private long coldNanos;

    WholeRead(Commands.Command command) {
        this.command = command;
        ledger = new Ledger(command.number("records"), command.number("partitions"), 1, serial -> 0);
        nextOffsets = new long[command.number("partitions")];
        cold = command.number("cold");
    }

    /** Returns the counts of the ledger, and `misplaced`: the records whose offset does not follow the previous one. */
    Map<String, Long> run(Access access) {
        // An offset that is out of range ends the process.
        try (var consumer = access.consumer("whole", Map.of("auto.offset.reset", "none"))) {
            var partitions = Access.partitions(command.text("topic"), nextOffsets.length);
            consumer.assign(partitions);
            long expected = consumer.endOffsets(partitions).values().stream().mapToLong(Long::longValue).sum();
            partitions.forEach(partition -> consumer.seek(partition, 0));
            long startNanos = System.nanoTime();
            long progressNanos = startNanos;
            while (received < expected && System.nanoTime() - progressNanos < PATIENCE_NANOS) {
                var records = consumer.poll(Duration.ofSeconds(1));
                progressNanos = records.isEmpty() ? progressNanos : System.nanoTime();
                for (var record : records) {
                    int serial = Records.serialOf(record);
                    ledger.deliver(record, serial);
                    misplaced += record.offset() == nextOffsets[record.partition()] ? 0 : 1;
                    nextOffsets[record.partition()] = record.offset() + 1;
                    coldNanos = serial < cold ? progressNanos - startNanos : coldNanos;
                }
                received += records.count();
            }
            var counts = new HashMap<>(ledger.counts());
            counts.putAll(Map.of("received", received, "misplaced", misplaced,
                    "millis", (progressNanos - startNanos) / MILLI_NANOS, "cold_millis", coldNanos / MILLI_NANOS));
            return counts;
        }
    }
}
