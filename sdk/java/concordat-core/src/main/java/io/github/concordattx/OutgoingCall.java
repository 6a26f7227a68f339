package io.github.concordattx;

import java.net.URI;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import java.util.function.Supplier;

/**
 * One call to a service. The adapter of an HTTP client sends {@link #header}, passes each response to {@link
 * #receive}, and closes the call, also if it fails.
 */
public final class OutgoingCall implements AutoCloseable {
    /** The name of the request header. */
    public static final String TRANSACTION = "Concordat-Transaction";
    /** The name of the response header. */
    public static final String RECEIPTS = "Concordat-Receipts";

    static final String REFUSED = "refused";

    private final Request request;
    private final SignedHeader header;
    private final Effects.Effect effect;
    private boolean closed;
    private final List<Receipt> receipts = new ArrayList<>();
    private boolean succeeded;

    private OutgoingCall(Request request) {
        this.request = request;
        header = request.beginCall();
        effect = request.effects.begin();
    }

    /**
     * Begins a call, or returns null if it takes no part: outside a run, and in {@link TestMode}. Then remove
     * a header that the application has copied from its own request: nobody would commit the work of that call.
     *
     * @throws ConcordatException if the run cannot commit any more, or the request has ended
     */
    public static OutgoingCall begin() {
        Request request = Context.currentRequest();
        return request == null || request.role == Request.Role.TEST ? null : new OutgoingCall(request);
    }

    /** Returns the value of the request header. */
    public String header() {
        return header.value();
    }

    /** Returns the time that the run has left. */
    public Duration timeLeft() {
        return Duration.ofMillis(request.timeLeft());
    }

    /**
     * Takes the receipts of a response or a redirect.
     *
     * @param values all values of the response header
     * @param body returns the start of the body, or the empty string. It is called only to explain an exception
     * @throws ConcordatException if the application must not get the response
     */
    public synchronized void receive(URI uri, int status, List<String> values, Supplier<String> body) {
        // The query and the user may be secret.
        String source = uri.getScheme() + "://" + uri.getHost() + (uri.getPort() < 0 ? "" : ":" + uri.getPort())
                + uri.getRawPath() + " answered " + status;
        succeeded = false;

        // A refusal has no signature, because the service may lack the key. A forged one can only cause a rollback.
        if (isRefusal(status, values)) {
            throw request.fail(Failure.parse(REFUSED, source, body));
        }

        // Anything else counts only if it was signed for this call: a foreign server could invent receipts or
        // conflicts.
        List<String> verified = verified(values);
        List<Failure> failures = failures(verified, source, body);
        for (Failure failure : failures) {
            ConcordatException e = request.fail(failure);
            if (!failure.isConflict()) {
                throw e;
            }
        }
        if (!failures.isEmpty() || status >= 400) {
            return;
        }

        boolean didNothing = verified.isEmpty() && isRedirectWithoutWork(status);
        boolean oneHeader = values.size() == 1 && verified.size() == 1;
        if (!didNothing && !(oneHeader && keep(verified.get(0)))) {
            String message = source + " without valid receipts, so its work may have committed alone. Add Concordat"
                    + " to that service, or wrap the call in Concordat.local if it should take no part";
            throw request.fail(new Failure(Failure.Kind.MISSING_RECEIPT, "", message, null));
        }
        succeeded = true;
    }

    /**
     * Returns whether {@link #receive} will throw an exception that the body explains. An adapter that must not block
     * can then read the body first.
     */
    public boolean needsBody(int status, List<String> values) {
        return isRefusal(status, values)
                || failures(verified(values), "", () -> "").stream().anyMatch(failure -> !failure.isConflict());
    }

    /** Reports that the adapter follows a redirect. Unless a later response succeeds, the call then leaves nothing. */
    public synchronized void follow() {
        succeeded = false;
    }

    private static boolean isRefusal(int status, List<String> values) {
        return status == 403 && values.equals(List.of(REFUSED));
    }

    private List<String> verified(List<String> values) {
        return values.stream()
                .flatMap(value -> header.verifyResponse(value).stream())
                .toList();
    }

    private static List<Failure> failures(List<String> verified, String source, Supplier<String> body) {
        return verified.stream()
                .filter(value -> value.equals("failed") || value.startsWith("failed "))
                .map(value -> Failure.parse(value, source, body))
                .toList();
    }

    /** These redirects ask to repeat the request elsewhere, while 302 and 303 usually follow the work. */
    static boolean isRedirectWithoutWork(int status) {
        return status == 301 || status == 307 || status == 308;
    }

    private boolean keep(String value) {
        String[] words = value.split(" ", -1);
        List<Receipt> valid = Arrays.stream(words)
                .skip(1)
                .map(Receipt::parse)
                .filter(r -> r != null && r.id().equals(request.id) && r.run().equals(request.terms.run()))
                .toList();
        int count = words.length - 1;
        if (count < 1
                || count > Request.MAX_RECEIPTS
                || valid.size() != count
                || !words[0].equals(Integer.toString(count))) {
            return value.equals("none");
        }
        receipts.addAll(valid);
        return true;
    }

    /** Ends the call. Its receipts count if its last response was a success. Further calls do nothing. */
    @Override
    public synchronized void close() {
        if (!closed) {
            closed = true;
            request.endCall(effect, succeeded ? receipts : List.of());
        }
    }
}
