package io.github.concordattx.internal.wire;

/** Whether a request takes part in holds, and if not, why. That decides the remedy for a second call. */
public enum Holding {
    NOT_ASKED("Set the option hold on the caller's transaction (in Java, hold(true) or"
            + " @ConcordatTransaction(hold = true)); every service on the way must allow holds"),
    TURNED_OFF("This service has max holds 0, so it cannot keep its transaction open. Raise maxHolds"
            + " (in Spring, concordat.service.max-holds)"),
    CALL_BACK("This request is a call-back to a service that is still waiting for its own call. Pass the data with"
            + " that call, or call this service after it has responded"),
    ON("If two services, or a service and the caller, use the same database, let one of them do the work");

    /** Every library has these words in its advice. */
    private static final String RISK = "can lose updates";

    private final String remedy;

    Holding(String remedy) {
        this.remedy = remedy;
    }

    public String adviceForSecondCall() {
        return remedy + ". Or declare both independent with Concordat.independentCalls(): they then do not see each"
                + " other's writes, wait for each other's locks, and " + RISK;
    }
}
