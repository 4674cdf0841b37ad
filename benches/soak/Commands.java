// The protocol between the soak and its JVMs.
//
// Each line of the input is a command, as words NAME=VALUE. The response is one line of JSON. A failure in any thread ends the process.

import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.util.Arrays;
import java.util.Map;
import java.util.concurrent.locks.LockSupport;
import java.util.stream.Collectors;

final class Commands {
    static final long SECOND_NANOS = 1_000_000_000;

    interface Handler {
        /** The values of the result are numbers, or maps like it. */
        Map<?, ?> handle(Command command) throws Exception;
    }

    interface Task {
        void run() throws Exception;
    }

    record Command(Map<String, String> words) {
        String text(String name) {
            return words.get(name);
        }

        int number(String name) {
            return Integer.parseInt(words.get(name));
        }

        /** The time at which `seconds` from now have passed. */
        long endNanos() {
            return System.nanoTime() + number("seconds") * SECOND_NANOS;
        }
    }

    private Commands() {}

    static void serve(Handler handler) throws Exception {
        Thread.setDefaultUncaughtExceptionHandler((thread, failure) -> {
            failure.printStackTrace();
            Runtime.getRuntime().halt(1);
        });
        var input = new BufferedReader(new InputStreamReader(System.in, UTF_8));
        for (String line = input.readLine(); line != null; line = input.readLine()) {
            var words = Arrays.stream(line.split(" "))
                    .map(word -> word.split("=", 2))
                    .collect(Collectors.toMap(pair -> pair[0], pair -> pair[1]));
            System.out.println(json(handler.handle(new Command(words))));
        }
        Runtime.getRuntime().halt(0);
    }

    static Thread inBackground(Task task) {
        var thread = new Thread(() -> {
            try {
                task.run();
            } catch (Exception failure) {
                throw new IllegalStateException(failure);
            }
        });
        thread.start();
        return thread;
    }

    static void sleepUntil(long nanos) {
        while (System.nanoTime() < nanos) {
            LockSupport.parkNanos(nanos - System.nanoTime());
        }
    }

    private static String json(Object value) {
        if (value instanceof Map<?, ?> map) {
            return map.entrySet().stream()
                    .map(entry -> "\"" + entry.getKey() + "\":" + json(entry.getValue()))
                    .collect(Collectors.joining(",", "{", "}"));
        }
        return value.toString();
    }
}
