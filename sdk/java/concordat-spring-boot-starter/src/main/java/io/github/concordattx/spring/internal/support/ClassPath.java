package io.github.concordattx.spring.internal.support;

import org.springframework.util.ClassUtils;

/** Detects which of the starter's optional dependencies are on the class path. */
public final class ClassPath {
    public static final boolean SPRING_JDBC = has("org.springframework.jdbc.datasource.DelegatingDataSource");
    public static final boolean DUBBO = has("org.apache.dubbo.rpc.model.ApplicationModel");

    private ClassPath() {}

    public static boolean has(String className) {
        return ClassUtils.isPresent(className, ClassPath.class.getClassLoader());
    }

    /** Asks the application's class loader, which differs from the starter's under Spring Boot's DevTools. */
    public static boolean isInterface(String className) {
        return ClassUtils.isPresent(className, null)
                && ClassUtils.resolveClassName(className, null).isInterface();
    }
}
