// Consumers behind slow links. Kafka's client always reads its socket at full speed, so these write the protocol themselves.

import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.ByteArrayOutputStream;
import java.io.DataInputStream;
import java.io.DataOutputStream;
import java.io.IOException;
import java.net.InetSocketAddress;
import java.net.Socket;
import java.nio.file.Files;
import java.security.GeneralSecurityException;
import java.security.KeyStore;
import java.security.cert.CertificateFactory;
import java.util.List;
import java.util.Map;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.atomic.LongAdder;
import java.util.stream.Collectors;
import javax.net.ssl.SSLContext;
import javax.net.ssl.SSLSocketFactory;
import javax.net.ssl.TrustManagerFactory;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.admin.ListOffsetsResult.ListOffsetsResultInfo;
import org.apache.kafka.clients.admin.OffsetSpec;
import org.apache.kafka.common.Node;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.TopicPartitionInfo;
import org.apache.kafka.common.protocol.ApiKeys;

final class SlowConsumers {
    private static final int PARTITIONS = 8;
    private static final int BYTES_PER_SECOND = 32_000;
    private static final int READ_BYTES = 16_000;
    private static final long ARRIVAL_NANOS = 30_000_000;
    private static final long POSITIONS_AGE_NANOS_MAX = 5 * Commands.SECOND_NANOS;
    // The defaults of Kafka's consumer.
    private static final int RECEIVE_BUFFER_BYTES = 64 << 10;
    private static final int FETCH_WAIT_MILLIS = 500;
    private static final int FETCH_BYTES = 50 << 20;
    private static final int PARTITION_BYTES = 1 << 20;

    private record Position(Node leader, int partition, long offset) {}

    private interface Body {
        void write(DataOutputStream output) throws IOException;
    }

    private final Access access;
    private final Admin admin;
    private final String topic;
    private final long endNanos;
    private final LongAdder bytesRead;
    private final SSLSocketFactory tls;
    private List<Position> positions;
    private long positionsNanos;

    SlowConsumers(Access access, Admin admin, String topic, long endNanos, LongAdder bytesRead) throws IOException, GeneralSecurityException {
        this.access = access;
        this.admin = admin;
        this.topic = topic;
        this.endNanos = endNanos;
        this.bytesRead = bytesRead;
        var trusted = KeyStore.getInstance(KeyStore.getDefaultType());
        trusted.load(null, null);
        try (var file = Files.newInputStream(access.authority())) {
            trusted.setCertificateEntry("ca", CertificateFactory.getInstance("X.509").generateCertificate(file));
        }
        var trust = TrustManagerFactory.getInstance(TrustManagerFactory.getDefaultAlgorithm());
        trust.init(trusted);
        var context = SSLContext.getInstance("TLS");
        context.init(null, trust.getTrustManagers(), null);
        tls = context.getSocketFactory();
    }

    void start(int consumers) {
        for (int count = 0; count < consumers; count++) {
            int index = count;
            long startNanos = System.nanoTime() + index * ARRIVAL_NANOS;
            Commands.inBackground(() -> consume(index, startNanos));
        }
    }

    private void consume(int index, long startNanos) throws InterruptedException {
        Commands.sleepUntil(startNanos);
        while (System.nanoTime() < endNanos) {
            try (var socket = new Socket()) {
                fetchOnce("slow-" + index, socket, share(index));
            } catch (IOException | ExecutionException failure) {
                // A server may disconnect a slow client, which then returns.
                Thread.sleep(1000);
            }
        }
    }

    /** Partitions that have the same leader. */
    private List<Position> share(int index) throws InterruptedException, ExecutionException {
        var all = positions();
        var leader = all.get(index % all.size()).leader;
        var led = all.stream().filter(position -> position.leader.equals(leader)).toList();
        int first = index % Math.max(1, led.size() / PARTITIONS) * PARTITIONS;
        return led.subList(first, Math.min(led.size(), first + PARTITIONS));
    }

    /** The middle of each partition, which retention does not reach soon. */
    private synchronized List<Position> positions() throws InterruptedException, ExecutionException {
        if (positions == null || System.nanoTime() - positionsNanos > POSITIONS_AGE_NANOS_MAX) {
            var partitions = admin.describeTopics(List.of(topic)).allTopicNames().get().get(topic).partitions();
            var firsts = offsets(partitions, OffsetSpec.earliest());
            var ends = offsets(partitions, OffsetSpec.latest());
            positions = partitions.stream().filter(partition -> partition.leader() != null).map(partition -> {
                var name = new TopicPartition(topic, partition.partition());
                return new Position(partition.leader(), name.partition(), (firsts.get(name).offset() + ends.get(name).offset()) / 2);
            }).toList();
            positionsNanos = System.nanoTime();
        }
        return positions;
    }

    private Map<TopicPartition, ListOffsetsResultInfo> offsets(List<TopicPartitionInfo> partitions, OffsetSpec which)
            throws InterruptedException, ExecutionException {
        var request = partitions.stream().collect(Collectors.toMap(info -> new TopicPartition(topic, info.partition()), info -> which));
        return admin.listOffsets(request).all().get();
    }

    private void fetchOnce(String id, Socket plain, List<Position> share) throws IOException {
        var leader = share.get(0).leader;
        plain.setReceiveBufferSize(RECEIVE_BUFFER_BYTES);
        plain.connect(new InetSocketAddress(leader.host(), leader.port()));
        plain.setSoTimeout(millisLeft());
        var socket = tls.createSocket(plain, leader.host(), leader.port(), false);
        var input = new DataInputStream(socket.getInputStream());

        send(socket, id, ApiKeys.SASL_HANDSHAKE, 1, output -> output.writeUTF("PLAIN"));
        requireNoError(input);
        byte[] login = ("\0" + Access.USER + "\0" + access.token()).getBytes(UTF_8);
        send(socket, id, ApiKeys.SASL_AUTHENTICATE, 0, output -> {
            output.writeInt(login.length);
            output.write(login);
        });
        requireNoError(input);

        send(socket, id, ApiKeys.FETCH, 4, output -> writeFetch(output, share));
        byte[] piece = new byte[READ_BYTES];
        for (int left = input.readInt(); left > 0 && System.nanoTime() < endNanos; left -= READ_BYTES) {
            long nextNanos = System.nanoTime() + READ_BYTES * Commands.SECOND_NANOS / BYTES_PER_SECOND;
            int bytes = Math.min(left, READ_BYTES);
            input.readFully(piece, 0, bytes);
            bytesRead.add(bytes);
            Commands.sleepUntil(nextNanos);
        }
    }

    private int millisLeft() {
        return (int) Math.max(1, (endNanos - System.nanoTime()) / 1_000_000);
    }

    private void writeFetch(DataOutputStream output, List<Position> share) throws IOException {
        output.writeInt(-1); // no replica
        output.writeInt(FETCH_WAIT_MILLIS);
        output.writeInt(1); // the least bytes
        output.writeInt(FETCH_BYTES);
        output.writeByte(0); // read_uncommitted
        output.writeInt(1); // topics
        output.writeUTF(topic);
        output.writeInt(share.size());
        for (var position : share) {
            output.writeInt(position.partition);
            output.writeLong(position.offset);
            output.writeInt(PARTITION_BYTES);
        }
    }

    private static void send(Socket socket, String id, ApiKeys key, int version, Body body) throws IOException {
        var request = new ByteArrayOutputStream();
        var output = new DataOutputStream(request);
        output.writeShort(key.id);
        output.writeShort(version);
        output.writeInt(0); // the correlation id
        output.writeUTF(id);
        body.write(output);
        var frame = new ByteArrayOutputStream();
        new DataOutputStream(frame).writeInt(request.size());
        request.writeTo(frame);
        frame.writeTo(socket.getOutputStream());
    }

    /** For a response whose first field is its error code. */
    private static void requireNoError(DataInputStream input) throws IOException {
        int bytes = input.readInt();
        input.skipNBytes(Integer.BYTES);
        short error = input.readShort();
        if (error != 0) {
            throw new IllegalStateException("the login failed with error " + error);
        }
        input.skipNBytes(bytes - Integer.BYTES - Short.BYTES);
    }
}
