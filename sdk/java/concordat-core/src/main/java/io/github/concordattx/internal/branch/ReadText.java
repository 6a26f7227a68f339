package io.github.concordattx.internal.branch;

import java.util.List;
import java.util.Set;

/**
 * A plain read, in the form with which its database tests whether the result could be stale.
 *
 * @param names its words and identifiers, in lower case
 * @param numbered the read with PostgreSQL's own placeholders, or null if only the driver can translate it
 * @param pieces the read, cut wherever MariaDB and MySQL need a locking clause
 */
public record ReadText(Set<String> names, int placeholders, String numbered, List<String> pieces) {
    public String locking(String clause) {
        return String.join(" " + clause, pieces);
    }
}
