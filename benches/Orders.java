// The records of KafkaLoad.java and of the soak.

import static java.nio.charset.StandardCharsets.UTF_8;

import java.util.Random;
import org.apache.kafka.clients.producer.ProducerRecord;

/** Orders of a shop as JSON of one size, with the customer as key. They are so many that no batch has one twice. */
final class Orders {
    static final int COUNT = 16_384;
    private static final String[] PRODUCTS = {"desk lamp", "kettle", "notebook", "backpack", "headphones", "rain jacket"};
    private static final String[] STATES = {"ordered", "reserved", "packed", "shipped"};
    private static final String NOTE = "Please leave the parcel with a neighbour if nobody is at home. ".repeat(3);

    final byte[][] keys = new byte[COUNT][];
    final byte[][] values = new byte[COUNT][];
    private final Random random = new Random(1);
    private int position;

    Orders(int bytes) {
        for (int index = 0; index < COUNT; index++) {
            keys[index] = ("user-" + random.nextInt(100_000)).getBytes(UTF_8);
            values[index] = order(index, bytes).getBytes(UTF_8);
        }
    }

    /** The same keys, with values that do not compress. */
    static Orders withRandomValues(int bytes) {
        var orders = new Orders(bytes);
        for (byte[] value : orders.values) {
            orders.random.nextBytes(value);
        }
        return orders;
    }

    ProducerRecord<byte[], byte[]> next(String topic) {
        position = (position + 1) % COUNT;
        return new ProducerRecord<>(topic, keys[position], values[position]);
    }

    /** It has as many items as fit, and a note fills the rest. */
    private String order(int index, int bytes) {
        var json = new StringBuilder("{\"id\":\"" + Long.toHexString(random.nextLong()) + "\",\"time\":"
                + (1_800_000_000_000L + index) + ",\"state\":\"" + oneOf(STATES) + "\",\"items\":[");
        String beforeNote = "],\"note\":\"";
        String afterNote = "\"}";
        int room = bytes - beforeNote.length() - afterNote.length();
        for (String item = item(); json.length() + item.length() <= room; item = "," + item()) {
            json.append(item);
        }
        return json + beforeNote + NOTE.substring(0, room - json.length()) + afterNote;
    }

    private String item() {
        return "{\"sku\":" + random.nextInt(1_000_000) + ",\"name\":\"" + oneOf(PRODUCTS) + "\",\"quantity\":"
                + random.nextInt(1, 10) + ",\"cents\":" + random.nextInt(20_000) + ",\"state\":\"" + oneOf(STATES) + "\"}";
    }

    private String oneOf(String[] words) {
        return words[random.nextInt(words.length)];
    }
}
