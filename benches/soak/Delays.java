// Histograms of delays, one for each second in which records were planned.

import java.util.HashMap;
import java.util.Map;
import java.util.TreeMap;

final class Delays {
    /** Bucket N ends at e^(N / 50) microseconds, so it is 2 % wide. samples.py has the same number. */
    private static final int BUCKETS_PER_E = 50;
    /** Enough for an hour. */
    private static final int BUCKETS = 1102;

    private final Map<Long, int[]> countsBySecond = new HashMap<>();

    /** Both times count from the start of the schedule. */
    synchronized void add(long plannedNanos, long actualNanos) {
        double micros = Math.max(1, (actualNanos - plannedNanos) / 1e3);
        int bucket = Math.min(BUCKETS - 1, (int) Math.ceil(Math.log(micros) * BUCKETS_PER_E));
        countsBySecond.computeIfAbsent(plannedNanos / Commands.SECOND_NANOS, second -> new int[BUCKETS])[bucket]++;
    }

    /** Returns what was added since the last call: by second, and then by bucket. */
    synchronized Map<Long, Map<Integer, Integer>> take() {
        var taken = new TreeMap<Long, Map<Integer, Integer>>();
        countsBySecond.forEach((second, counts) -> {
            var used = new TreeMap<Integer, Integer>();
            for (int bucket = 0; bucket < BUCKETS; bucket++) {
                if (counts[bucket] > 0) {
                    used.put(bucket, counts[bucket]);
                }
            }
            taken.put(second, used);
        });
        countsBySecond.clear();
        return taken;
    }
}
