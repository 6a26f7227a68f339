package io.github.concordattx.spring.internal.support;

import org.springframework.util.ClassUtils;

/** Tells which of the starter's optional dependencies the application has. */
public final class ClassPath {
    public static final boolean SPRING_JDBC = has("org.springframework.jdbc.datasource.DelegatingDataSource");

    private ClassPath() {}

    public static boolean has(String className) {
        return ClassUtils.isPresent(className, ClassPath.class.getClassLoader());
    }
}
