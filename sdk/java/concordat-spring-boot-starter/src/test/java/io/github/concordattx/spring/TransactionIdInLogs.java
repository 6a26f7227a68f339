package io.github.concordattx.spring;

import ch.qos.logback.classic.Level;
import ch.qos.logback.classic.Logger;
import ch.qos.logback.classic.LoggerContext;
import ch.qos.logback.classic.turbo.TurboFilter;
import ch.qos.logback.core.spi.FilterReply;
import io.github.concordattx.Concordat;
import org.slf4j.LoggerFactory;
import org.slf4j.MDC;
import org.slf4j.Marker;
import org.springframework.stereotype.Component;

@Component
class TransactionIdInLogs extends TurboFilter {
    TransactionIdInLogs() {
        ((LoggerContext) LoggerFactory.getILoggerFactory()).addTurboFilter(this);
    }

    @Override
    public FilterReply decide(Marker marker, Logger logger, Level level, String text, Object[] args, Throwable error) {
        Concordat.currentId().ifPresentOrElse(id -> MDC.put("transaction", id), () -> MDC.remove("transaction"));
        return FilterReply.NEUTRAL;
    }
}
