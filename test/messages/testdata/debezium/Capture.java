import io.debezium.engine.DebeziumEngine;
import io.debezium.engine.format.Json;
import java.io.FileReader;
import java.io.IOException;
import java.util.Properties;

/** Runs Debezium with the properties file in its argument, and prints each event on a line. */
public class Capture {
    public static void main(String[] arguments) throws IOException {
        Properties settings = new Properties();
        try (FileReader file = new FileReader(arguments[0])) {
            settings.load(file);
        }

        DebeziumEngine.create(Json.class)
                .using(settings)
                .notifying(event -> System.out.println(event.value()))
                .build()
                .run();
        System.exit(1); // the engine returns only after a failure
    }
}
