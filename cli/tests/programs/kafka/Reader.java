import java.io.PrintStream;
import java.time.Duration;
import java.util.Arrays;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.consumer.LogTruncationException;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.StringDeserializer;

/** Like reader.py, with Java's client. */
public final class Reader {
    private Reader() {}

    public static void main(String[] arguments) {
        PrintStream values = System.out;
        // A logging library among the jars would write between the values.
        System.setOut(System.err);
        Map<String, Object> settings = new HashMap<>();
        for (String setting : Arrays.copyOfRange(arguments, 3, arguments.length)) {
            String[] parts = setting.split("=", 2);
            settings.put(parts[0], parts[1]);
        }
        settings.put("bootstrap.servers", arguments[0]);
        var text = new StringDeserializer();
        try (var consumer = new KafkaConsumer<>(settings, text, text)) {
            if (arguments[2].equals("assign")) {
                consumer.assign(List.of(new TopicPartition(arguments[1], 0)));
            } else {
                consumer.subscribe(List.of(arguments[1]));
            }
            while (true) {
                consumer.poll(Duration.ofMillis(200)).forEach(one -> values.println(one.value()));
            }
        } catch (LogTruncationException error) {
            values.println("truncated");
            error.printStackTrace();
        }
    }
}
