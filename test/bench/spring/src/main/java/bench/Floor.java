package bench;

import static java.nio.charset.StandardCharsets.UTF_8;

import jakarta.servlet.http.HttpServletRequest;
import jakarta.servlet.http.HttpServletResponse;
import java.io.IOException;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpRequest.BodyPublishers;
import java.net.http.HttpResponse.BodyHandlers;
import java.security.GeneralSecurityException;
import java.sql.Connection;
import java.sql.PreparedStatement;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.HexFormat;
import java.util.UUID;
import javax.crypto.Mac;
import javax.crypto.spec.SecretKeySpec;
import javax.sql.DataSource;
import org.springframework.boot.ssl.SslBundles;
import org.springframework.context.annotation.Profile;
import org.springframework.web.bind.annotation.PostMapping;
import org.springframework.web.bind.annotation.RestController;

/** The floor of {@link Application.Bank}. It sends the messages that floor.go puts in its environment. */
@RestController
@Profile("floor")
class Floor implements Application.Transfers {
    private static final URI NODE = URI.create(System.getenv("FLOOR_URL"));
    private static final SecretKeySpec KEY =
            new SecretKeySpec(System.getenv("CONCORDAT_SIGNING_KEYS").getBytes(UTF_8), "HmacSHA256");

    private record Run(String id, String run) {
        String message(String variable) {
            return System.getenv(variable).replace("{id}", id).replace("{run}", run);
        }
    }

    private final DataSource source;
    private final DataSource target;
    private final HttpClient http;

    Floor(DataSource ledger1, DataSource ledger2, SslBundles bundles) {
        source = ledger1;
        target = ledger2;
        http = HttpClient.newBuilder()
                .version(HttpClient.Version.HTTP_1_1)
                .sslContext(bundles.getBundle("node").createSslContext())
                .build();
    }

    @Override
    public void transfer(int account, int databases, int reads) throws SQLException, IOException, InterruptedException {
        String random = UUID.randomUUID().toString().replace("-", "");
        Run run = new Run(random.substring(0, 18), random.substring(18));
        try (Connection from = source.getConnection();
                Connection to = target.getConnection()) {
            begin(from, run, WITHDRAW, account);
            begin(to, run, DEPOSIT, account);
            send(from, run.message("FLOOR_PREPARE_0"));
            send(to, run.message("FLOOR_PREPARE_1"));

            submit(run);
            commit(from, run.message("FLOOR_COMMIT_0"));
            commit(to, run.message("FLOOR_COMMIT_1"));
        }
    }

    @PostMapping("/deposit")
    void deposit(HttpServletRequest request, HttpServletResponse response)
            throws SQLException, GeneralSecurityException {
        String[] signed = request.getHeader("Concordat-Transaction").split(";sig=");
        if (!signed[1].equals(sign("concordat-request\nPOST\n" + signed[0]))) {
            throw new GeneralSecurityException("the signature is wrong");
        }
        String[] ids = signed[0].split(";")[0].split(":");
        Run run = new Run(ids[0], ids[1]);

        try (Connection to = target.getConnection()) {
            begin(to, run, DEPOSIT, Integer.parseInt(request.getQueryString()));
            send(to, run.message("FLOOR_PREPARE_1"));
        }

        String receipts = run.message("FLOOR_RECEIPTS");
        String signature = sign("concordat-response\n" + signed[1] + "\n" + receipts);
        response.setHeader("Concordat-Receipts", receipts + ";sig=" + signature);
    }

    /** Like the library, this sends the begin of a branch in one round trip with its first statement. */
    private static void begin(Connection connection, Run run, String update, int account) throws SQLException {
        try (PreparedStatement statement = connection.prepareStatement(run.message("FLOOR_BEGIN") + "; " + update)) {
            statement.setInt(1, account);
            statement.execute();
        }
    }

    private void submit(Run run) throws IOException, InterruptedException {
        HttpRequest request = HttpRequest.newBuilder(NODE)
                .header("Content-Type", "application/json")
                .POST(BodyPublishers.ofString(run.message("FLOOR_SUBMIT")))
                .build();
        String answer = http.send(request, BodyHandlers.ofString()).body();
        if (!answer.contains("\"COMMIT\"")) {
            throw new IOException(answer);
        }
    }

    private static void commit(Connection connection, String sql) {
        try {
            send(connection, sql);
        } catch (SQLException e) {
            // The agent may have been first.
        }
    }

    private static void send(Connection connection, String sql) throws SQLException {
        try (Statement statement = connection.createStatement()) {
            statement.execute(sql);
        }
    }

    private static String sign(String text) throws GeneralSecurityException {
        Mac mac = Mac.getInstance(KEY.getAlgorithm());
        mac.init(KEY);
        return HexFormat.of().formatHex(mac.doFinal(text.getBytes(UTF_8)));
    }
}
