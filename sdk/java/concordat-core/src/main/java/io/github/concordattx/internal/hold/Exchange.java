package io.github.concordattx.internal.hold;

import io.github.concordattx.Transport;
import io.github.concordattx.internal.support.Log;
import io.github.concordattx.internal.support.Timers;
import io.github.concordattx.internal.wire.Failure;
import io.github.concordattx.internal.wire.ResponseHeader;
import io.github.concordattx.internal.wire.SignedHeader;
import io.github.concordattx.internal.wire.Target;
import io.github.concordattx.internal.wire.Ticket;
import java.io.IOException;
import java.lang.System.Logger.Level;
import java.net.ConnectException;
import java.net.NoRouteToHostException;
import java.net.SocketTimeoutException;
import java.net.UnknownHostException;
import java.net.http.HttpConnectTimeoutException;
import java.time.Duration;
import java.util.Collection;
import java.util.Comparator;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.Objects;
import java.util.concurrent.ThreadLocalRandom;
import java.util.stream.Stream;

/**
 * Resends a request until a replica of the service accepts it.
 *
 * <p>A hold is an open database transaction in one replica, the <em>holder</em>, but a load balancer may send the run's
 * next call to any replica. Each call therefore carries {@link Ticket}s, which identify the run's holders. A replica
 * that is not the holder answers "elsewhere", which counts as a <em>miss</em>. A replica with no free thread answers
 * "busy". In neither case has the handler run, so resending is safe. See rules H4 and H7 in
 * docs/design/libraries/hold.md.
 */
public final class Exchange<R> {
    /** The header that names the run. A load balancer can hash it to send all of a run's calls to one replica. */
    private static final String RUN = "Concordat-Run";

    private static final int MAX_MISSES = 256;
    /** The number of misses after which each resend is delayed by up to 2 ms. */
    private static final int MISSES_BEFORE_PAUSES = 32;
    /**
     * After this many "busy" answers, or this many consecutive misses at one replica, each resend opens a new
     * connection in an attempt to reach a different replica.
     */
    private static final int TRIES_BEFORE_NEW_CONNECTIONS = 4;
    /** The number of consecutive connection failures after which the whole service is considered down. */
    private static final int MAX_CONNECT_FAILURES = 16;
    /** Limits the search through an exception's causes, which can form a cycle. */
    private static final int MAX_CAUSES = 10;

    /**
     * The response from the replica that accepted the request. {@code source} is a description of the response, for use
     * in error messages.
     */
    public record Answer<R>(Transport.Response<R> response, ResponseHeader header, String source) {
        /** Returns the failure if the response reports that the run has failed, and null otherwise. */
        public Failure failure(Sender sender) {
            boolean reportsOne = header.isFailure() || header.value().equals(ResponseHeader.REFUSED);
            return reportsOne ? Failure.reported(header, source, this::body, sender.run.holding) : null;
        }

        private String body() {
            try {
                return response.body().call();
            } catch (IOException e) {
                return "";
            }
        }

        public void discard() {
            try {
                response.discard().close();
            } catch (IOException e) {
                Log.LOG.log(Level.DEBUG, "cannot close a response", e);
            }
        }
    }

    /** Signals that no replica accepted the request. */
    @SuppressWarnings("serial")
    public static final class NotAccepted extends Exception {
        public final transient Failure failure;

        private NotAccepted(Failure failure) {
            super(failure.message(), null, false, false);
            this.failure = failure;
        }
    }

    private final Sender sender;
    private final Target target;
    private final Transport<R> transport;
    private final long deadline;
    /** When to stop resending to a busy service: halfway to the deadline. */
    private final long busyDeadline;

    private int misses;
    /** The latest "elsewhere" answer. It includes the id of the replica that sent it. */
    private String lastMiss = "";
    /** The number of consecutive misses at the replica named in {@code lastMiss}. */
    private int missesInARow;

    private int busyAnswers;
    /** Whether to ask the transport for a new connection, which the load balancer may route to another replica. */
    private boolean newConnections;

    /** Creates an exchange that gives up after {@code timeout} milliseconds. */
    public Exchange(Sender sender, Target target, Transport<R> transport, long timeout) {
        this.sender = sender;
        this.target = target;
        this.transport = transport;
        deadline = Timers.now() + timeout;
        busyDeadline = Timers.now() + timeout / 2;
    }

    /**
     * Returns the first answer that is neither "elsewhere" nor "busy".
     *
     * @param tickets the tickets to send if the run uses holds
     * @param end how to end the hold, or null for an application call
     */
    public Answer<R> send(Collection<Ticket> tickets, SignedHeader.End end) throws IOException, NotAccepted {
        while (true) {
            Answer<R> answer = sendUntilConnected(tickets, end);
            int status = answer.response.status();

            if (isMiss(status, answer.header)) {
                answer.discard();
                afterMiss(answer.header.value());
            } else if (isBusy(status, answer.header)) {
                answer.discard();
                afterBusy();
            } else {
                if (isOutage(status, answer.header)) {
                    sender.run.markUnavailable();
                }
                return answer;
            }
        }
    }

    /**
     * Sends the request. If the run has a hold, this also resends after a connection failure, because the load balancer
     * may have picked a dead replica while the holder is still alive.
     */
    private Answer<R> sendUntilConnected(Collection<Ticket> tickets, SignedHeader.End end) throws IOException {
        boolean hasHold = sender.tickets.areUsed() && !tickets.isEmpty();

        // Spend at most half of the remaining time on connection failures.
        long giveUpAt = (Timers.now() + deadline) / 2;

        for (int tries = 1; ; tries++) {
            try {
                return sendOnce(tickets, end);
            } catch (IOException | RuntimeException e) {
                boolean mayRepeat = hasHold && tries < MAX_CONNECT_FAILURES && Timers.now() < giveUpAt;
                if (!mayRepeat
                        || !hasFailedToConnect(e)
                        || Thread.currentThread().isInterrupted()) {
                    throw e;
                }
            }
        }
    }

    /** Signs and sends one request, and verifies the signature of its response. */
    private Answer<R> sendOnce(Collection<Ticket> tickets, SignedHeader.End end) throws IOException {
        SignedHeader header = sender.sign(target.method(), sender.tickets.areUsed() ? List.copyOf(tickets) : null, end);

        // A redirect response can carry receipts, which are lost if the HTTP client follows the redirect by itself.
        // Tell the service not to redirect such a client.
        if (transport.mayFollowRedirects()) {
            header = header.withNoRedirect(target.method());
        }

        Transport.Response<R> response = transport.send(message(header));
        int status = response.status();
        return new Answer<>(
                response, verify(header, status, response.headers()), target + " responded with status " + status);
    }

    /** Returns whether no connection was established, so that no server can have received the request. */
    private static boolean hasFailedToConnect(Throwable error) {
        return Stream.iterate(error, Objects::nonNull, Throwable::getCause)
                .limit(MAX_CAUSES)
                .anyMatch(Exchange::isConnectError);
    }

    private static boolean isConnectError(Throwable error) {
        if (error instanceof SocketTimeoutException) { // Only the message distinguishes this from a read timeout.
            return String.valueOf(error.getMessage()).toLowerCase(Locale.ROOT).contains("connect timed out");
        }
        return error instanceof ConnectException
                || error instanceof HttpConnectTimeoutException
                || error instanceof NoRouteToHostException
                || error instanceof UnknownHostException;
    }

    private Transport.Message message(SignedHeader header) {
        Map<String, List<String>> headers = Target.copy(target.headers());
        headers.put(SignedHeader.HEADER, List.of(header.value()));
        if (sender.tickets.areUsed()) {
            headers.put(RUN, List.of(sender.run.terms.name()));
        }

        Duration timeout = Duration.ofMillis(Math.max(1, deadline - Timers.now() + 1));
        return new Transport.Message(
                target.uri(),
                target.method(),
                headers,
                target.hasBody(),
                timeout,
                newConnections,
                (status, received) -> isInternal(header, status, received));
    }

    /**
     * Returns whether the library will consume a response itself. The transport must not pass such a response to the
     * application's body decoder.
     *
     * <p>The library consumes a response if it is going to resend the request, follow a redirect or throw an exception.
     * It also consumes the response whenever it has asked a service to end a hold.
     */
    private boolean isInternal(SignedHeader sent, int status, Transport.Headers received) {
        ResponseHeader header = verify(sent, status, received);
        boolean becomesException = header.value().equals(ResponseHeader.REFUSED)
                || (header.isFailure() && !Failure.Kind.parse(header.value()).isConflict());
        boolean isFollowed = transport.wantsRedirects() && Target.isRedirect(status, received);
        return sent.end() != null || becomesException || isFollowed || isMiss(status, header) || isBusy(status, header);
    }

    /** Returns the response's receipts header, or {@link ResponseHeader#MISSING} if it has none that can be trusted. */
    private static ResponseHeader verify(SignedHeader sent, int status, Transport.Headers received) {
        List<String> values = received.values(ResponseHeader.HEADER);

        // A service that refuses to join the transaction does not sign its response, because it may not have the key.
        // Keep only the refusal's reason and name, and ignore the rest of the unsigned header.
        if (status == 403 && values.size() == 1) {
            ResponseHeader unsigned = ResponseHeader.parse(values.get(0));
            if (unsigned.value().equals(ResponseHeader.REFUSED)) {
                return ResponseHeader.of(ResponseHeader.REFUSED).withReason(unsigned.errorName(), unsigned.reason());
            }
        }

        // Accept any other header only if it was signed for this request, so that a third party cannot forge receipts.
        List<ResponseHeader> verified = values.stream()
                .flatMap(value -> sent.verifyResponse(value).stream())
                .map(ResponseHeader::parse)
                .toList();
        if (values.size() == 1 && verified.size() == 1) {
            return verified.get(0);
        }

        // If the header occurs more than once, no list of receipts can be trusted to be complete. A correctly signed
        // failure is still reported.
        return verified.stream()
                .filter(ResponseHeader::isFailure)
                .max(Comparator.comparingInt(header -> Failure.Kind.parse(header.value()).rank))
                .orElse(ResponseHeader.MISSING);
    }

    /**
     * Returns whether the response shows that the service was unable to take part in the transaction. Status 500 is
     * excluded, because many services use it for business errors.
     */
    private static boolean isOutage(int status, ResponseHeader header) {
        boolean isUnreachable = status == 502 || status == 503 || status == 504;
        return isUnreachable || header.unavailable() || header.value().equals(ResponseHeader.REFUSED);
    }

    private static boolean isMiss(int status, ResponseHeader header) {
        return status == 421 && header.value().startsWith(ResponseHeader.ELSEWHERE);
    }

    private static boolean isBusy(int status, ResponseHeader header) {
        return status == 429 && header.value().equals(ResponseHeader.BUSY);
    }

    /** Counts a miss and gets ready to resend, or throws if the search for the holder has taken too long. */
    private void afterMiss(String replica) throws IOException, NotAccepted {
        misses++;
        if (misses >= MAX_MISSES || Timers.now() >= deadline) {
            throw new NotAccepted(Failure.namedConflict(
                    "holder-unreachable",
                    Failure.Kind.LOST_HOLD,
                    misses + " attempts failed to reach the replica that holds this transaction's work at " + target
                            + ". Either that replica has stopped, the load balancer does not hash the header " + RUN
                            + ", or two services have the same name",
                    null));
        }

        // A connection-level load balancer always routes a pooled connection to the same replica.
        missesInARow = replica.equals(lastMiss) ? missesInARow + 1 : 1;
        lastMiss = replica;
        newConnections |= missesInARow >= TRIES_BEFORE_NEW_CONNECTIONS;

        // Add jitter. If two senders take turns at a round-robin load balancer, each could otherwise reach the same
        // wrong replica every time.
        pause(misses >= MISSES_BEFORE_PAUSES ? ThreadLocalRandom.current().nextLong(3) : 0);
    }

    /** Backs off exponentially after a busy answer, or throws if the service has been busy for too long. */
    private void afterBusy() throws IOException, NotAccepted {
        if (Timers.now() >= busyDeadline) {
            throw new NotAccepted(Failure.exhausted(
                    "service-busy",
                    "the service is busy: it is stopping, or has no free thread for this transaction (" + target + ")",
                    null));
        }

        long pause = Math.min(2L << Math.min(busyAnswers, 5), 50);
        busyAnswers++;
        newConnections |= busyAnswers >= TRIES_BEFORE_NEW_CONNECTIONS;
        pause(Math.round(pause * ThreadLocalRandom.current().nextDouble(0.5, 1.5)));
    }

    private static void pause(long millis) throws IOException {
        try {
            Thread.sleep(millis);
        } catch (InterruptedException e) {
            throw Timers.interruptedCall();
        }
    }
}
