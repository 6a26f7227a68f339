package io.github.concordattx.internal.cluster;

import io.github.concordattx.internal.support.Json;
import java.nio.charset.StandardCharsets;
import java.util.List;
import java.util.Optional;

/** The sizes beyond which every node refuses the payloads of a transaction. */
final class PayloadLimits {
    private static final int MAX_EACH = 64 << 10;
    private static final int MAX_TOGETHER = 256 << 10;

    private PayloadLimits() {}

    /** Returns the words with which a node would refuse the branches of a Submit as too large. */
    static Optional<String> problem(Json branches) {
        List<Json> all = branches.elements().toList();
        long total = 0;
        for (int i = 0; i < all.size(); i++) {
            int size = all.get(i).at("/payload").toString().getBytes(StandardCharsets.UTF_8).length;
            if (size > MAX_EACH) {
                return Optional.of(
                        "branches[" + i + "].payload: expected at most " + MAX_EACH + " bytes, got " + size + " bytes");
            }
            total += size;
        }
        if (total > MAX_TOGETHER) {
            return Optional.of("branches: expected payloads of at most " + MAX_TOGETHER + " bytes together, got "
                    + total + " bytes");
        }
        return Optional.empty();
    }
}
