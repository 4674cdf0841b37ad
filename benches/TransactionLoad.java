// The client of aged_transactions.py. It writes Kafka's protocol itself, because Kafka's client would need more CPU time than the server.
//
// One thread sends the same step of many transactions, and then reads all responses. Commands and figures have the form of those of
// KafkaLoad.java. Any error code ends the process, even one that clients retry.

import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.BufferedInputStream;
import java.io.BufferedReader;
import java.io.DataInputStream;
import java.io.IOException;
import java.io.InputStreamReader;
import java.net.Socket;
import java.nio.ByteBuffer;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Random;
import java.util.stream.Collectors;
import java.util.stream.LongStream;
import java.util.zip.CRC32C;

final class TransactionLoad {
    private static final String[] TOPICS = {"plain", "compacted"};
    private static final int IDS_PER_CONNECTION = 4;
    private static final int TIMEOUT_MS = 120_000;
    private static final int KEYS = 100;
    /** With this size, each length in a record is a varint of one byte. */
    private static final int VALUE_BYTES = 50;
    private static final byte[] COMMITTED_VALUE = "c".repeat(VALUE_BYTES).getBytes(UTF_8);
    private static final byte[] ABORTED_VALUE = "a".repeat(VALUE_BYTES).getBytes(UTF_8);
    private static final short TRANSACTIONAL = 0x10;

    private enum Request {
        INIT_PRODUCER_ID(22, 0), ADD_PARTITIONS(24, 0), PRODUCE(0, 3), ADD_OFFSETS(25, 0), COMMIT_OFFSETS(28, 0), END(26, 0);

        final short key;
        final short version;

        Request(int key, int version) {
            this.key = (short) key;
            this.version = (short) version;
        }
    }

    private record Connection(Socket socket, DataInputStream input) {}

    private final List<Connection> connections = new ArrayList<>();
    private final List<Producer> producers = new ArrayList<>();
    private final ByteBuffer output = ByteBuffer.allocate(1 << 16);
    private final ByteBuffer input = ByteBuffer.allocate(1 << 16);
    private final Random random = new Random(1);
    private final String name;
    private final int partitions;
    /** A transaction has a batch with each of these numbers of records, in consecutive partitions. */
    private final int[] batches;
    private final boolean hasOffsets;
    private final boolean hasNewIds;
    private final int abortEvery;
    private final boolean isOnlyPlain;
    private int idCount;
    private long transactionCount;
    private long committedPlainRecords;

    private TransactionLoad(Map<String, String> arguments) throws IOException {
        name = arguments.get("command");
        partitions = Integer.parseInt(arguments.get("partitions"));
        batches = Arrays.stream(arguments.get("batches").split(",")).mapToInt(Integer::parseInt).toArray();
        hasOffsets = Boolean.parseBoolean(arguments.get("has_offsets"));
        hasNewIds = Boolean.parseBoolean(arguments.get("has_new_ids"));
        abortEvery = Integer.parseInt(arguments.get("abort_every"));
        isOnlyPlain = Boolean.parseBoolean(arguments.get("is_only_plain"));
        String[] address = arguments.get("brokers").split(":");
        for (int index = 0; index < Integer.parseInt(arguments.get("producers")); index++) {
            producers.add(new Producer());
            if (index % IDS_PER_CONNECTION == 0) {
                var socket = new Socket(address[0], Integer.parseInt(address[1]));
                socket.setTcpNoDelay(true);
                socket.setSoTimeout(TIMEOUT_MS);
                connections.add(new Connection(socket, new DataInputStream(new BufferedInputStream(socket.getInputStream()))));
            }
        }
        if (!hasNewIds) {
            exchange(Request.INIT_PRODUCER_ID, producers.size());
        }
    }

    /** A load keeps its connections and producers for the next command with its name and server. */
    public static void main(String[] unused) throws IOException {
        var loads = new HashMap<String, TransactionLoad>();
        var commands = new BufferedReader(new InputStreamReader(System.in, UTF_8));
        for (String line = commands.readLine(); line != null; line = commands.readLine()) {
            var arguments = Arrays.stream(line.split(" "))
                    .map(pair -> pair.split("=", 2))
                    .collect(Collectors.toMap(pair -> pair[0], pair -> pair[1]));
            String key = arguments.get("command") + " " + arguments.get("brokers");
            if (!loads.containsKey(key)) {
                loads.put(key, new TransactionLoad(arguments));
            }
            System.out.println(loads.get(key).run(Integer.parseInt(arguments.get("count"))));
        }
    }

    private String run(int count) throws IOException {
        committedPlainRecords = 0;
        var latencies = LongStream.builder();
        for (int left = count; left > 0; left -= producers.size()) {
            int active = Math.min(left, producers.size());
            long start = System.nanoTime();
            if (hasNewIds) {
                exchange(Request.INIT_PRODUCER_ID, active);
            }
            exchange(Request.ADD_PARTITIONS, active);
            exchange(Request.PRODUCE, active);
            if (hasOffsets) {
                exchange(Request.ADD_OFFSETS, active);
                exchange(Request.COMMIT_OFFSETS, active);
            }
            exchange(Request.END, active);
            latencies.add(System.nanoTime() - start);
        }
        long[] sorted = latencies.build().sorted().toArray();
        return "{\"p50_ms\":" + sorted[sorted.length / 2] / 1e6 + ",\"p99_ms\":" + sorted[(int) (sorted.length * 0.99)] / 1e6
                + ",\"committed_plain_records\":" + committedPlainRecords + "}";
    }

    /** Sends the request for the first `active` producers, and checks the responses. */
    private void exchange(Request request, int active) throws IOException {
        for (int first = 0; first < active; first += IDS_PER_CONNECTION) {
            output.clear();
            for (var producer : producers.subList(first, Math.min(first + IDS_PER_CONNECTION, active))) {
                int frame = reserveInt();
                output.putShort(request.key).putShort(request.version).putInt(0);
                putString(name);
                producer.write(request);
                fillLength(frame);
            }
            connections.get(first / IDS_PER_CONNECTION).socket.getOutputStream().write(output.array(), 0, output.position());
        }
        for (int index = 0; index < active; index++) {
            var stream = connections.get(index / IDS_PER_CONNECTION).input;
            input.clear().limit(stream.readInt());
            stream.readFully(input.array(), 0, input.limit());
            producers.get(index).read(request);
        }
    }

    private ByteBuffer putString(String text) {
        return output.putShort((short) text.length()).put(text.getBytes(UTF_8));
    }

    private ByteBuffer putSmallVarint(int value) {
        return output.put((byte) (2 * value));
    }

    /** Returns the position after the reserved field. */
    private int reserveInt() {
        return output.putInt(0).position();
    }

    private void fillLength(int start) {
        output.putInt(start - Integer.BYTES, output.position() - start);
    }

    private void skip(int bytes) {
        input.position(input.position() + bytes);
    }

    private final class Producer {
        private String id;
        private long producerId;
        private short epoch;
        /** By topic and partition. */
        private int[][] sequences;
        private boolean aborts;
        private int topic;
        private int firstPartition;
        private long lastBatchOffset;

        void write(Request request) {
            if (request == Request.INIT_PRODUCER_ID) {
                id = name + "-" + idCount++;
                sequences = new int[TOPICS.length][partitions];
            }
            putString(id);
            switch (request) {
                case INIT_PRODUCER_ID -> output.putInt(TIMEOUT_MS);
                case ADD_PARTITIONS -> writeAddPartitions();
                case PRODUCE -> writeProduce();
                case ADD_OFFSETS -> {
                    putProducer();
                    putString(id);
                }
                case COMMIT_OFFSETS -> {
                    putString(id);
                    putProducer();
                    putTopic(1).putInt(partition(batches.length - 1)).putLong(lastBatchOffset);
                    putString("");
                }
                case END -> writeEnd();
            }
        }

        private void writeAddPartitions() {
            aborts = ++transactionCount % abortEvery == 0;
            topic = isOnlyPlain ? 0 : random.nextInt(TOPICS.length);
            firstPartition = random.nextInt(partitions);
            putProducer();
            putTopic(batches.length);
            for (int batch = 0; batch < batches.length; batch++) {
                output.putInt(partition(batch));
            }
        }

        private void writeProduce() {
            short acksAll = -1;
            output.putShort(acksAll).putInt(TIMEOUT_MS);
            putTopic(batches.length);
            for (int batch = 0; batch < batches.length; batch++) {
                output.putInt(partition(batch));
                int start = reserveInt();
                putBatch(batches[batch], sequences[topic][partition(batch)]);
                fillLength(start);
                sequences[topic][partition(batch)] += batches[batch];
            }
        }

        private void writeEnd() {
            putProducer().put((byte) (aborts ? 0 : 1));
            if (!aborts && topic == 0) {
                committedPlainRecords += Arrays.stream(batches).sum();
            }
        }

        private void putBatch(int records, int sequence) {
            output.putLong(0); // base offset
            int start = reserveInt();
            output.putInt(-1).put((byte) 2); // leader epoch, magic
            int checked = reserveInt();
            long now = System.currentTimeMillis();
            output.putShort(TRANSACTIONAL).putInt(records - 1).putLong(now).putLong(now);
            putProducer().putInt(sequence).putInt(records);
            for (int index = 0; index < records; index++) {
                // Beside its key and value, a record has six fields of one byte.
                putSmallVarint(6 + Integer.BYTES + VALUE_BYTES).putShort((short) 0); // attributes, time delta
                putSmallVarint(index);
                putSmallVarint(Integer.BYTES).putInt(random.nextInt(KEYS));
                putSmallVarint(VALUE_BYTES).put(aborts ? ABORTED_VALUE : COMMITTED_VALUE);
                putSmallVarint(0); // headers
            }
            var checksum = new CRC32C();
            checksum.update(output.array(), checked, output.position() - checked);
            output.putInt(checked - Integer.BYTES, (int) checksum.getValue());
            fillLength(start);
        }

        private ByteBuffer putProducer() {
            return output.putLong(producerId).putShort(epoch);
        }

        private ByteBuffer putTopic(int partitionCount) {
            output.putInt(1);
            return putString(TOPICS[topic]).putInt(partitionCount);
        }

        private int partition(int batch) {
            return (firstPartition + batch) % partitions;
        }

        void read(Request request) {
            // The correlation id, and the throttle time, which Produce has at its end.
            skip(request == Request.PRODUCE ? Integer.BYTES : 2 * Integer.BYTES);
            switch (request) {
                case INIT_PRODUCER_ID -> {
                    checkCode(request);
                    producerId = input.getLong();
                    epoch = input.getShort();
                }
                case ADD_OFFSETS, END -> checkCode(request);
                case ADD_PARTITIONS, PRODUCE, COMMIT_OFFSETS -> readPartitions(request);
            }
        }

        private void readPartitions(Request request) {
            skip(Integer.BYTES + Short.BYTES + TOPICS[topic].length());
            for (int left = input.getInt(); left > 0; left--) {
                skip(Integer.BYTES); // partition
                checkCode(request);
                if (request == Request.PRODUCE) {
                    lastBatchOffset = input.getLong();
                    skip(Long.BYTES); // append time
                }
            }
        }

        private void checkCode(Request request) {
            short code = input.getShort();
            if (code != 0) {
                throw new IllegalStateException(request + " of the id " + id + " was refused with error code " + code);
            }
        }
    }
}
