package io.github.concordattx.dubbo.internal;

import io.github.concordattx.Service;
import java.util.List;
import org.apache.dubbo.common.URL;
import org.apache.dubbo.common.constants.CommonConstants;
import org.apache.dubbo.common.extension.Activate;
import org.apache.dubbo.rpc.AsyncRpcResult;
import org.apache.dubbo.rpc.Filter;
import org.apache.dubbo.rpc.Invocation;
import org.apache.dubbo.rpc.Invoker;
import org.apache.dubbo.rpc.Result;
import org.apache.dubbo.rpc.model.ApplicationModel;

/**
 * Joins the transaction on the provider side. This filter runs last, so a call is authenticated before it joins, and
 * the library sees the method's exception before another filter can convert it to a return value.
 */
@Activate(group = CommonConstants.PROVIDER, order = Integer.MAX_VALUE)
public final class HandlerFilter implements Filter {
    private final Settings settings;

    public HandlerFilter(ApplicationModel application) {
        settings = Settings.of(application);
    }

    @Override
    public Result invoke(Invoker<?> handler, Invocation invocation) {
        // ResponseFilter attaches a ProviderCall to every call that carries a transaction.
        if (invocation.get(ProviderCall.class) instanceof ProviderCall call) {
            return call.runHandler(handler, invocation);
        }

        // This call has no transaction. Joining with empty headers only checks whether its route requires a
        // transaction.
        URL url = handler.getUrl();
        Settings.Provider provider = settings.provider;
        if (provider != null && !Wire.isInJvm(url) && !Wire.belongsToDubbo(url, invocation)) {
            String path = Wire.path(url, invocation);
            try {
                provider.service().join(provider.routes().apply(path), "POST", path, name -> List.of());
            } catch (Service.Answered required) {
                return AsyncRpcResult.newDefaultAsyncResult(
                        new IllegalStateException(required.reply().text()), invocation);
            }
        }
        return handler.invoke(invocation);
    }
}
