// The records of the soak: orders of 1 KiB that begin with a serial number, from which their key and all their bytes follow.

import static java.nio.charset.StandardCharsets.UTF_8;

import java.util.Arrays;
import org.apache.kafka.clients.consumer.ConsumerRecord;
import org.apache.kafka.clients.producer.ProducerRecord;

final class Records {
    static final int NOT_INTACT = -1;

    private static final int BYTES = 1024;
    /** It takes the place of an order's opening brace. */
    private static final byte[] HEAD = "{\"serial\":\"0000000000\",".getBytes(UTF_8);
    private static final int DIGITS_END = HEAD.length - 2;
    private static final int DIGITS_START = DIGITS_END - 10;
    private static final Orders ORDERS = new Orders(BYTES - HEAD.length + 1);

    private Records() {}

    static ProducerRecord<byte[], byte[]> make(String topic, int serial) {
        byte[] value = Arrays.copyOf(HEAD, BYTES);
        for (int place = DIGITS_END - 1, rest = serial; rest > 0; place--, rest /= 10) {
            value[place] = (byte) ('0' + rest % 10);
        }
        System.arraycopy(ORDERS.values[serial % Orders.COUNT], 1, value, HEAD.length, BYTES - HEAD.length);
        return new ProducerRecord<>(topic, ORDERS.keys[serial % Orders.COUNT], value);
    }

    /** Returns NOT_INTACT unless `make` gives this key and this value. */
    static int serialOf(ConsumerRecord<byte[], byte[]> record) {
        byte[] value = record.value();
        if (value == null || value.length != BYTES) {
            return NOT_INTACT;
        }
        long serial = 0;
        for (int place = DIGITS_START; place < DIGITS_END; place++) {
            int digit = Character.digit(value[place], 10);
            if (digit < 0) {
                return NOT_INTACT;
            }
            serial = serial * 10 + digit;
        }
        int index = (int) (serial % Orders.COUNT);
        byte[] order = ORDERS.values[index];
        boolean isIntact = serial <= Integer.MAX_VALUE
                && Arrays.equals(record.key(), ORDERS.keys[index])
                && Arrays.equals(value, 0, DIGITS_START, HEAD, 0, DIGITS_START)
                && Arrays.equals(value, DIGITS_END, HEAD.length, HEAD, DIGITS_END, HEAD.length)
                && Arrays.equals(value, HEAD.length, BYTES, order, 1, order.length);
        return isIntact ? (int) serial : NOT_INTACT;
    }
}
