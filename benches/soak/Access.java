// How the clients of the soak reach the servers: with TLS, and a token as the password of SASL PLAIN.

import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.stream.IntStream;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.ByteArrayDeserializer;
import org.apache.kafka.common.serialization.ByteArraySerializer;

record Access(String brokers, Path authority, String token) {
    static final String USER = "soak";

    /** The arguments are the brokers, the file of the CA, and the file of the token. */
    static Access of(String[] arguments) throws IOException {
        return new Access(arguments[0], Path.of(arguments[1]), Files.readString(Path.of(arguments[2])).strip());
    }

    static List<TopicPartition> partitions(String topic, int count) {
        return IntStream.range(0, count).mapToObj(index -> new TopicPartition(topic, index)).toList();
    }

    Admin admin() {
        return Admin.create(settings("admin", Map.of()));
    }

    KafkaProducer<byte[], byte[]> producer(String id, Map<String, Object> more) {
        return new KafkaProducer<>(settings(id, more), new ByteArraySerializer(), new ByteArraySerializer());
    }

    KafkaConsumer<byte[], byte[]> consumer(String id, Map<String, Object> more) {
        var settings = settings(id, more);
        settings.putIfAbsent("auto.offset.reset", "earliest");
        return new KafkaConsumer<>(settings, new ByteArrayDeserializer(), new ByteArrayDeserializer());
    }

    private Map<String, Object> settings(String id, Map<String, Object> more) {
        var settings = new HashMap<>(more);
        settings.put("bootstrap.servers", brokers);
        settings.put("client.id", id);
        settings.put("security.protocol", "SASL_SSL");
        settings.put("ssl.truststore.type", "PEM");
        settings.put("ssl.truststore.location", authority.toString());
        settings.put("sasl.mechanism", "PLAIN");
        settings.put("sasl.jaas.config", "org.apache.kafka.common.security.plain.PlainLoginModule required username=\""
                + USER + "\" password=\"" + token + "\";");
        // Nobody reads the clients' metrics, and their registration takes CPU time.
        settings.put("metric.reporters", "");
        settings.put("enable.metrics.push", false);
        return settings;
    }
}
