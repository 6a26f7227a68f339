package io.github.concordattx.internal.wire;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.catchThrowableOfType;

import io.github.concordattx.Concordat;
import io.github.concordattx.ConcordatException;
import io.github.concordattx.Fixtures;
import io.github.concordattx.internal.request.Context;
import java.io.IOException;
import java.sql.SQLException;
import java.util.List;
import javax.net.ssl.SSLHandshakeException;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;

class ErrorNamesTest {
    private static void assertNamed(ConcordatException error, String name) {
        assertThat(error.errorName()).isEqualTo(name);
        assertThat(error.getMessage()).endsWith(" [" + name + "]").containsOnlyOnce("[" + name + "]");
    }

    private static ConcordatException reported(String header) {
        return Failure.reported(ResponseHeader.parse(header), "a response", () -> "", Holding.ON)
                .toException("id", null);
    }

    private static ConcordatException causedBy(Exception cause) {
        return Failure.rollbackOnly("cannot-prepare", "it failed: " + cause, cause)
                .toException("id", null);
    }

    @ParameterizedTest
    @CsvSource({
        "failed rollback-only;reason=why;error=session-lock, session-lock",
        "failed conflict exhausted;reason=why;error=too-many-prepared, too-many-prepared",
        "failed rollback-only;error=from-a-newer-release, from-a-newer-release",
        "refused;reason=why;error=route-not-enabled, route-not-enabled",
        // An older service sends no name.
        "failed rollback-only;reason=why, service-failed",
        "refused;reason=why, service-failed",
        "failed conflict deadlock;reason=why, deadlock",
        "failed conflict serialization, serialization-failure",
        "failed conflict lock-timeout, lock-timeout",
        "failed conflict lost-hold, hold-lost",
        "failed conflict exhausted, pool-exhausted",
        "failed conflict of-a-new-kind, conflict",
        "failed second-call stock, second-call",
        "failed missing-receipt, missing-receipt",
        // These are not names.
        "failed rollback-only;reason=why [deadlock], service-failed",
        "failed rollback-only;error=Deadlock, service-failed",
        "failed rollback-only;error=a] [b, service-failed",
        "failed rollback-only;error=a;error=b, service-failed",
        "failed rollback-only;error=a123456789b123456789c123456789d123456789e12345678, service-failed"
    })
    void aFailedCallHasTheNameThatTheServiceReports(String header, String name) {
        assertNamed(reported(header), name);
    }

    @Test
    void aNameTravelsApartFromTheReason() {
        String header = Failure.payloadInSerializable().header(List.of()).toString();
        assertThat(header).endsWith(";error=not-serializable").doesNotContain("[");
        assertNamed(reported(header), "not-serializable");
    }

    @Test
    void theTextOfTheApplicationIsNotAName() {
        Fixtures.incoming().run(() -> {
            Concordat.setRollbackOnly("sold out [deadlock]");
            RunState run = Context.currentRequest().run;
            assertNamed(catchThrowableOfType(ConcordatException.class, run::check), "set-rollback-only");
        });
        assertNamed(causedBy(new IllegalStateException("concordat: sold out [deadlock]")), "cannot-prepare");
        assertNamed(causedBy(new SQLException("ERROR: sold out [deadlock]")), "cannot-prepare");
        assertNamed(causedBy(new SQLException("ERROR: duplicate\nconcordat: a value [deadlock]")), "cannot-prepare");
    }

    @Test
    void anErrorTakesTheNameOfItsCause() {
        assertNamed(causedBy(new SQLException("ERROR: concordat: wait [no-agent]\n  Where: a function")), "no-agent");
        assertNamed(causedBy(new SQLException("(conn=7) concordat: wait [no-agent]")), "no-agent");
        assertNamed(causedBy(new SQLException("concordat: wait [no-agent]")), "no-agent");
        assertNamed(causedBy(new SQLException(reported("failed conflict deadlock"))), "deadlock");
    }

    @Test
    void aNoteAndALaterRefusalKeepTheName() {
        Failure failure = Failure.conflict(Failure.Kind.DEADLOCK, "why", new SQLException());
        assertNamed(failure.forLaterWork().toException("id", null), "deadlock");

        ConcordatException error = failure.toException("id", null);
        error.setNote("It was not retried");
        assertNamed(error, "deadlock");
        assertThat(error).hasMessageContaining("why. It was not retried");
    }

    @Test
    void anExceptionThatTheApplicationCreatesHasTheNameInItsMessage() {
        ConcordatException error = new ConcordatException.RollbackOnly("id", "why [session-lock]", null);
        assertNamed(error, "session-lock");

        error.setNote("It was not retried [cannot-retry]");
        assertThat(error).hasMessage("transaction id: why. It was not retried [cannot-retry]");
        assertNamed(error, "cannot-retry");

        assertThat(new ConcordatException.Overloaded(null, "why").errorName()).isEmpty();
    }

    @Test
    void anOutcomeKeepsItsOwnName() {
        ConcordatException cause = reported("failed conflict deadlock");
        assertNamed(UnknownOutcomes.unanswered("id", cause), "unknown-outcome");
        assertNamed(UnknownOutcomes.ofOnePhase("id", cause), "unknown-outcome-one-phase");
        assertNamed(UnknownOutcomes.heuristic("id", "HEURISTIC_MIXED"), "unknown-outcome-heuristic");
        assertNamed(new ConcordatException.AlreadyCommitted("id"), "already-committed");
        assertNamed(new ConcordatException.Aborted("id", "CONDITION", "", "sold out [deadlock]"), "aborted");
    }

    @Test
    void anErrorOfTheClusterIsNamedAfterItsReason() {
        assertNamed(clusterError("NOT_FOUND", null), "not-found");
        assertNamed(clusterError("NO_LEADER", null), "no-leader");
        assertNamed(clusterError("UNAVAILABLE", new IOException()), "no-leader");
        assertNamed(clusterError("UNAVAILABLE", new SSLHandshakeException("not a node")), "credentials");
        assertNamed(clusterError("PERMISSION_DENIED", null), "cluster-error");
    }

    private static ConcordatException clusterError(String reason, Exception cause) {
        return new ConcordatException.ClusterError("id", reason, "why", cause);
    }
}
