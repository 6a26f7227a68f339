package io.github.concordattx.internal.wire;

import io.github.concordattx.internal.support.ErrorNames;
import java.util.Arrays;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.regex.Pattern;
import java.util.stream.Collectors;

/**
 * The parsed {@code Concordat-Receipts} response header, without its signature.
 *
 * <p>A service uses this header to tell its caller what became of a request's work. It consists of a value followed by
 * optional parameters, as in {@code 1 RECEIPT;service=stock}. The value lists the receipts of the prepared branches, or
 * reports a failure. Branches that are held open for later calls have no receipts yet, and are identified by {@link
 * Ticket}s instead.
 *
 * @param value the part before the parameters, such as "none" or "failed conflict"
 * @param reads the databases that the run must not write to from another branch. The request read from them at an
 *     isolation level that prevents lost updates, but that protection ended when the request's branch ended; see {@link
 *     Receipts#protectedReads}
 * @param participant the participant in which a failure occurred, or ""
 * @param tickets the tickets that identify the holds used by this call
 * @param readOnly true if this call made no writes in those holds
 * @param unavailable whether the request, or any call that it made, found a database or service unavailable
 * @param serializable in a serializable run, whether all of the request's reads will be checked for conflicts
 * @param reason a human-readable explanation of a failure or refusal, or ""
 * @param service the name of the responding service, or ""
 * @param leaf whether that service made no calls and used at most one pool
 * @param discarded whether the request failed, and its rollback undid a write that its handler had committed (L19)
 * @param omitted a downstream call that was declined with a 4xx status, and whose response had {@code discarded}, or ""
 * @param errorName the name of the error that {@code reason} describes, or ""
 */
public record ResponseHeader(
        String value,
        List<String> reads,
        String participant,
        List<Ticket> tickets,
        boolean readOnly,
        boolean unavailable,
        boolean serializable,
        String reason,
        String service,
        boolean leaf,
        boolean discarded,
        String omitted,
        String errorName) {
    public static final String HEADER = "Concordat-Receipts";

    /** The request prepared no branch. */
    public static final String NONE = "none";
    /** The replica is stopping or has no free thread. The handler did not run, and the sender should resend. */
    public static final String BUSY = "busy";
    /**
     * Another replica has the run's hold, so the sender should resend. In the header, this prefix is followed by the
     * responding replica's id.
     */
    public static final String ELSEWHERE = "elsewhere ";
    /** The service refused to join the transaction, for example because the signature is invalid. */
    public static final String REFUSED = "refused";

    /** The maximum length of a reason, which limits how much text a service can add to its caller's error. */
    private static final int MAX_REASON = 1000;

    private static final Pattern SERVICE = Pattern.compile(Ticket.NAME);

    /** Represents a header that is absent, repeated or not signed for this call. */
    public static final ResponseHeader MISSING = of("");
    /** Represents a correctly signed header whose parameters cannot be parsed. */
    public static final ResponseHeader MALFORMED = of("malformed");

    public ResponseHeader(
            String value, List<String> reads, String participant, List<Ticket> tickets, boolean readOnly) {
        this(value, reads, participant, tickets, readOnly, false, false, "", "", false, false, "", "");
    }

    public ResponseHeader withUnavailable(boolean isUnavailable) {
        return new ResponseHeader(
                value,
                reads,
                participant,
                tickets,
                readOnly,
                isUnavailable,
                serializable,
                reason,
                service,
                leaf,
                discarded,
                omitted,
                errorName);
    }

    public ResponseHeader withSerializable(boolean confirms) {
        return new ResponseHeader(
                value,
                reads,
                participant,
                tickets,
                readOnly,
                unavailable,
                confirms,
                reason,
                service,
                leaf,
                discarded,
                omitted,
                errorName);
    }

    public ResponseHeader withReason(String name, String text) {
        return new ResponseHeader(
                value,
                reads,
                participant,
                tickets,
                readOnly,
                unavailable,
                serializable,
                printable(text),
                service,
                leaf,
                discarded,
                omitted,
                name);
    }

    public ResponseHeader withService(String name, boolean isLeaf) {
        return new ResponseHeader(
                value,
                reads,
                participant,
                tickets,
                readOnly,
                unavailable,
                serializable,
                reason,
                name,
                isLeaf,
                discarded,
                omitted,
                errorName);
    }

    public ResponseHeader withLostWrites(boolean hasDiscarded, String omittedCall) {
        return new ResponseHeader(
                value,
                reads,
                participant,
                tickets,
                readOnly,
                unavailable,
                serializable,
                reason,
                service,
                leaf,
                hasDiscarded,
                printable(omittedCall),
                errorName);
    }

    /** Sanitizes text for headers, logs and terminals by reducing it to one bounded line of printable ASCII. */
    public static String printable(String text) {
        String line = text.replaceAll("[^!-~]+", " ").strip();
        return line.substring(0, Math.min(line.length(), MAX_REASON)).strip();
    }

    /** Escapes semicolons, which would end the parameter, and commas, which would look like a repeated header. */
    private static String encode(String reason) {
        return reason.replace("%", "%25").replace(",", "%2C").replace(";", "%3B");
    }

    private static String decode(String reason) {
        return reason.replace("%3B", ";").replace("%2C", ",").replace("%25", "%");
    }

    public static ResponseHeader of(String value) {
        return new ResponseHeader(value, List.of(), "", List.of(), false);
    }

    /** Formats receipts as a header value: their count, followed by the receipts, separated by spaces. */
    public static String valueOf(List<Receipt> receipts) {
        return receipts.isEmpty()
                ? NONE
                : receipts.size() + " "
                        + receipts.stream().map(Receipt::toString).collect(Collectors.joining(" "));
    }

    /**
     * Parses a header. Returns {@link #MALFORMED} if its parameters are invalid, unless the header reports a failure.
     * In that case, the failure is kept and the parameters are dropped.
     */
    public static ResponseHeader parse(String text) {
        String value = text.split(";", 2)[0];
        try {
            Map<String, String> parameters = Signing.parameters(text);
            String participant = parameters.getOrDefault("participant", "");
            String service = parameters.getOrDefault("service", "");
            String errorName = parameters.getOrDefault("error", "");
            boolean isNamed = SERVICE.matcher(service).matches();
            return new ResponseHeader(
                    value,
                    parseParticipants(parameters.getOrDefault("read", "")),
                    Receipt.isParticipant(participant) ? participant : "",
                    Ticket.parseAll(parameters.getOrDefault("hold", "")),
                    parameters.containsKey("read-only"),
                    parameters.containsKey("unavailable"),
                    parameters.containsKey("serializable"),
                    printable(decode(parameters.getOrDefault("reason", ""))),
                    isNamed ? service : "",
                    isNamed && parameters.containsKey("leaf"),
                    parameters.containsKey("discarded"),
                    printable(decode(parameters.getOrDefault("omitted", ""))),
                    errorName.matches(ErrorNames.NAME) ? errorName : "");
        } catch (IllegalArgumentException e) {
            return of(value).isFailure() ? of(value) : MALFORMED;
        }
    }

    public static List<String> parseParticipants(String text) {
        List<String> names = text.isEmpty() ? List.of() : List.of(text.split("\\+", -1));
        if (names.size() > SignedHeader.MAX_LIST || !names.stream().allMatch(Receipt::isParticipant)) {
            throw new IllegalArgumentException("malformed list of participants: " + text);
        }
        return names;
    }

    public boolean isFailure() {
        return value.equals("failed") || value.startsWith("failed ");
    }

    /** Returns the receipts, or an empty Optional if the value is not a complete list of receipts for this run. */
    public Optional<List<Receipt>> receipts(Terms run) {
        List<Receipt> receipts = Arrays.stream(value.split(" ", -1))
                .map(Receipt::parse)
                .filter(receipt -> receipt != null
                        && receipt.id().equals(run.id())
                        && receipt.run().equals(run.run()))
                .toList();

        // Formatting the list again reproduces the value only if the count was right and no receipt was filtered out.
        boolean complete = receipts.size() <= Receipts.MAX && valueOf(receipts).equals(value);
        return complete ? Optional.of(receipts) : Optional.empty();
    }

    @Override
    public String toString() {
        return value
                + (reads.isEmpty() ? "" : ";read=" + String.join("+", reads))
                + (participant.isEmpty() ? "" : ";participant=" + participant)
                + (unavailable ? ";unavailable" : "")
                + (serializable ? ";serializable" : "")
                + (discarded ? ";discarded" : "")
                + (omitted.isEmpty() ? "" : ";omitted=" + encode(omitted))
                + (tickets.isEmpty() ? "" : ";hold=" + Ticket.join(tickets))
                + (readOnly && !tickets.isEmpty() ? ";read-only" : "")
                + (service.isEmpty() ? "" : ";service=" + service)
                + (leaf && !service.isEmpty() ? ";leaf" : "")
                + (reason.isEmpty() ? "" : ";reason=" + encode(reason))
                + (errorName.isEmpty() ? "" : ";error=" + errorName);
    }
}
