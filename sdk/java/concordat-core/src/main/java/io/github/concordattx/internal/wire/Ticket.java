package io.github.concordattx.internal.wire;

import java.util.Collection;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.regex.Matcher;
import java.util.regex.Pattern;
import java.util.stream.Collectors;

/**
 * The token that a service returns instead of a receipt while it holds its branches open between calls. The caller
 * sends the ticket with later requests. From it, a replica can tell whether it owns the hold, and which call the caller
 * last saw succeed.
 *
 * @param state "busy", "done", or HOLDER.STEP, which identifies a replica and one execution of a call there
 */
public record Ticket(String service, String state) {
    public static final String NAME = "[A-Za-z0-9._-]{1,64}";
    /** The maximum number of services that can have a hold in one run. */
    public static final int MAX_IN_RUN = 32;
    /**
     * The service is further up the call chain. If A calls B and B calls A, A's first request is still using the hold,
     * so the second request cannot use it.
     */
    public static final String BUSY = "busy";
    /** The service has prepared the hold and returned its receipts. */
    public static final String DONE = "done";

    private static final Pattern FORM = Pattern.compile("(" + NAME + ")@(busy|done|[A-Za-z0-9]{16}\\.[A-Za-z0-9]{16})");

    /** Parses the value of the {@code hold} parameter. Throws IllegalArgumentException if it is malformed. */
    static List<Ticket> parseAll(String text) {
        if (text.isEmpty()) {
            return List.of();
        }

        Map<String, Ticket> tickets = new LinkedHashMap<>();
        for (String item : text.split("\\+", -1)) {
            Matcher parts = FORM.matcher(item);
            if (!parts.matches() || tickets.containsKey(parts.group(1)) || tickets.size() == SignedHeader.MAX_LIST) {
                throw new InvalidHeader(
                        "invalid-header", "the Concordat-Transaction header is malformed: its tickets are invalid");
            }
            tickets.put(parts.group(1), new Ticket(parts.group(1), parts.group(2)));
        }
        return List.copyOf(tickets.values());
    }

    static String join(Collection<Ticket> tickets) {
        return tickets.stream().map(Ticket::toString).collect(Collectors.joining("+"));
    }

    /** Returns whether the ticket refers to a call in an open hold, as opposed to being "busy" or "done". */
    public boolean namesStep() {
        return state.contains(".");
    }

    /** Returns whether the replica with the given id issued this ticket. */
    public boolean isFrom(String holder) {
        return state.startsWith(holder + ".");
    }

    @Override
    public String toString() {
        return service + "@" + state;
    }
}
