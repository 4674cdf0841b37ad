// Compares what a consumer receives with what was acknowledged. It has two bits for each planned record: 9 MB for an hour.

import java.util.Arrays;
import java.util.BitSet;
import java.util.Map;
import java.util.function.IntUnaryOperator;
import org.apache.kafka.clients.consumer.ConsumerRecord;

final class Ledger {
    private final int planned;
    private final IntUnaryOperator producerOfSerial;
    private final BitSet isAcknowledged;
    private final BitSet isDelivered;
    private final long[] nextOffsets;
    /** By producer, and then by partition. */
    private final int[][] lastSerials;
    private long acknowledged;
    private long failed;
    private long delivered;
    private long missing;
    private long duplicated;
    private long reordered;
    private long altered;

    Ledger(int planned, int partitions, int producers, IntUnaryOperator producerOfSerial) {
        this.planned = planned;
        this.producerOfSerial = producerOfSerial;
        isAcknowledged = new BitSet(planned);
        isDelivered = new BitSet(planned);
        nextOffsets = new long[partitions];
        lastSerials = new int[producers][partitions];
        Arrays.stream(lastSerials).forEach(serials -> Arrays.fill(serials, -1));
    }

    synchronized void acknowledge(int serial) {
        isAcknowledged.set(serial);
        acknowledged++;
        if (!isDelivered.get(serial)) {
            missing++;
        }
    }

    synchronized void fail(Exception failure) {
        if (failed++ == 0) {
            System.err.println("the first send that failed: " + failure);
        }
    }

    /** Takes the result of `Records.serialOf`. Returns whether the record is intact, and arrives for the first time. */
    synchronized boolean deliver(ConsumerRecord<byte[], byte[]> record, int serial) {
        if (serial == Records.NOT_INTACT || serial >= planned) {
            altered++;
            return false;
        }
        // After a rebalance, a group reads again from its committed offsets.
        boolean isReadAgain = record.offset() < nextOffsets[record.partition()];
        nextOffsets[record.partition()] = Math.max(nextOffsets[record.partition()], record.offset() + 1);
        if (isDelivered.get(serial)) {
            duplicated += isReadAgain ? 0 : 1;
            return false;
        }
        int[] last = lastSerials[producerOfSerial.applyAsInt(serial)];
        if (isReadAgain || serial < last[record.partition()]) {
            reordered++;
        }
        last[record.partition()] = serial;
        isDelivered.set(serial);
        delivered++;
        if (isAcknowledged.get(serial)) {
            missing--;
        }
        return true;
    }

    /** The records that were acknowledged, but not delivered yet. */
    synchronized long missing() {
        return missing;
    }

    synchronized Map<String, Long> counts() {
        return Map.of("planned", (long) planned, "acknowledged", acknowledged, "failed", failed, "delivered", delivered,
                "missing", missing, "duplicated", duplicated, "reordered", reordered, "altered", altered);
    }
}
