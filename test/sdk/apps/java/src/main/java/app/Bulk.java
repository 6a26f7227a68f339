package app;

import com.fasterxml.jackson.databind.JsonNode;
import java.sql.Connection;
import java.sql.PreparedStatement;
import java.sql.ResultSet;
import java.sql.SQLException;

/** The steps that write or read many rows. */
final class Bulk {
    private Bulk() {}

    static int[] insert(Connection connection, long first, long count) throws SQLException {
        try (PreparedStatement statement = connection.prepareStatement("INSERT INTO accounts VALUES (?, ?)")) {
            for (long row = first; row < first + count; row++) {
                statement.setLong(1, row);
                statement.setLong(2, 1);
                statement.addBatch();
            }
            return statement.executeBatch();
        }
    }

    /** Returns the total length of the values. */
    static long scan(Connection connection, JsonNode step) throws SQLException {
        int fetchSize = step.path("n").asInt(0);
        boolean isMySql =
                Main.POOLS.get(step.get("db").asText()).get("kind").asText().equals("mysql");
        try (PreparedStatement statement =
                connection.prepareStatement(step.get("sql").asText())) {
            // MySQL's driver streams only with this special value.
            statement.setFetchSize(isMySql && fetchSize > 0 ? Integer.MIN_VALUE : fetchSize);
            long size = 0;
            try (ResultSet rows = statement.executeQuery()) {
                while (rows.next()) {
                    size += rows.getString(1).length();
                }
            }
            return size;
        }
    }
}
