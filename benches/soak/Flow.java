// Producers that send on a schedule, and a consumer that checks each of their records.

import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.function.IntFunction;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.common.KafkaException;

final class Flow {
    /** A producer sleeps at least this long, and then sends all that is due. */
    private static final long TICK_NANOS = 1_000_000;
    /** A producer that is this late at the end gives up. So does a consumer that lacks records, and gets none for this long. */
    private static final long PATIENCE_NANOS = 60 * Commands.SECOND_NANOS;

    /** The producers take turns, and each sends `burst` records in its turn. `rate` is that of all together. */
    record Schedule(String topic, int partitions, int producers, int burst, int rate, int seconds) {
        int records() {
            return Math.multiplyExact(rate, seconds);
        }

        int producerOf(int serial) {
            return serial / burst % producers;
        }

        /** The same producer's next record. */
        int after(int serial) {
            return (serial + 1) % burst == 0 ? serial + 1 + (producers - 1) * burst : serial + 1;
        }

        long plannedNanos(int serial) {
            return (serial - serial % burst) * Commands.SECOND_NANOS / rate;
        }
    }

    final Ledger ledger;
    final Delays acknowledgements = new Delays();
    final Delays deliveries = new Delays();

    private final Schedule schedule;
    private final long startNanos = System.nanoTime();
    private final List<Thread> senders = new ArrayList<>();
    private final Thread receiver;

    /** Begins at once. It asks for each producer when that has its first turn, and closes all clients at the end. */
    Flow(Schedule schedule, IntFunction<KafkaProducer<byte[], byte[]>> producers, KafkaConsumer<byte[], byte[]> consumer) {
        this.schedule = schedule;
        ledger = new Ledger(schedule.records(), schedule.partitions, schedule.producers, schedule::producerOf);
        for (int index = 0; index < schedule.producers; index++) {
            int first = index * schedule.burst;
            if (first < schedule.records()) {
                senders.add(Commands.inBackground(() -> sendFrom(first, producers)));
            }
        }
        receiver = Commands.inBackground(() -> receive(consumer));
    }

    void awaitEnd() throws InterruptedException {
        receiver.join();
    }

    private long nowNanos() {
        return System.nanoTime() - startNanos;
    }

    private void sendFrom(int first, IntFunction<KafkaProducer<byte[], byte[]>> producers) {
        long giveUpNanos = schedule.seconds * Commands.SECOND_NANOS + PATIENCE_NANOS;
        Commands.sleepUntil(startNanos + schedule.plannedNanos(first));
        try (var producer = producers.apply(schedule.producerOf(first))) {
            for (int serial = first; serial < schedule.records(); serial = schedule.after(serial)) {
                long now = nowNanos();
                if (now > giveUpNanos) {
                    return;
                }
                if (now < schedule.plannedNanos(serial)) {
                    Commands.sleepUntil(startNanos + Math.max(schedule.plannedNanos(serial), now + TICK_NANOS));
                }
                send(producer, serial);
            }
        }
    }

    private void send(KafkaProducer<byte[], byte[]> producer, int serial) {
        try {
            producer.send(Records.make(schedule.topic, serial), (metadata, failure) -> {
                if (failure == null) {
                    ledger.acknowledge(serial);
                    acknowledgements.add(schedule.plannedNanos(serial), nowNanos());
                } else {
                    ledger.fail(failure);
                }
            });
        } catch (KafkaException failure) {
            ledger.fail(failure);
        }
    }

    private void receive(KafkaConsumer<byte[], byte[]> consumer) {
        try (consumer) {
            long progressNanos = 0;
            while (senders.stream().anyMatch(Thread::isAlive) || (ledger.missing() > 0 && nowNanos() - progressNanos < PATIENCE_NANOS)) {
                var records = consumer.poll(Duration.ofSeconds(1));
                long now = nowNanos();
                for (var record : records) {
                    int serial = Records.serialOf(record);
                    if (ledger.deliver(record, serial)) {
                        deliveries.add(schedule.plannedNanos(serial), now);
                        progressNanos = now;
                    }
                }
            }
        }
    }
}
