package io.github.concordattx.spring;

import static org.assertj.core.api.Assertions.assertThat;

import io.github.concordattx.Concordat;
import io.github.concordattx.Isolation;
import io.github.concordattx.Transaction;
import io.github.concordattx.spring.internal.support.TestModeConfiguration;
import jakarta.servlet.Filter;
import jakarta.servlet.FilterChain;
import org.junit.jupiter.api.Test;
import org.springframework.boot.autoconfigure.AutoConfigurations;
import org.springframework.boot.test.context.runner.WebApplicationContextRunner;
import org.springframework.boot.web.servlet.FilterRegistrationBean;
import org.springframework.context.ApplicationContext;
import org.springframework.mock.web.MockHttpServletRequest;
import org.springframework.mock.web.MockHttpServletResponse;

class TestModeRoutesTest {
    private final WebApplicationContextRunner runner = new WebApplicationContextRunner()
            .withConfiguration(AutoConfigurations.of(ConcordatAutoConfiguration.class))
            .withUserConfiguration(TestModeConfiguration.class)
            .withPropertyValues("concordat.service.incoming=require");

    @Test
    void aRouteThatRequiresATransactionIsServedInsideAndOutsideARun() {
        runner.run(context -> {
            Transaction transaction = context.getBean(Concordat.class).transaction();
            assertThat(transaction.call(() -> post(context)).value()).isEqualTo("active: true");
            assertThat(post(context)).isEqualTo("active: false");

            Transaction serializable = transaction.isolation(Isolation.SERIALIZABLE);
            assertThat(serializable.call(() -> post(context)).value()).contains("does not declare");
        });
    }

    /** Passes a request through the starter's filters, as MockMvc does. */
    private static String post(ApplicationContext context) throws Exception {
        Filter outer = filter(context, "concordatOutsideWorkFilter");
        Filter inner = filter(context, "concordatFilter");
        FilterChain handler = (req, res) -> res.getWriter().print("active: " + Concordat.inTransaction());

        MockHttpServletRequest request = new MockHttpServletRequest("POST", "/");
        MockHttpServletResponse response = new MockHttpServletResponse();
        outer.doFilter(request, response, (req, res) -> inner.doFilter(req, res, handler));
        return response.getContentAsString();
    }

    private static Filter filter(ApplicationContext context, String name) {
        return context.getBean(name, FilterRegistrationBean.class).getFilter();
    }
}
