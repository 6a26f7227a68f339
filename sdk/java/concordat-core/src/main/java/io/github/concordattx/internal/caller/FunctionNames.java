package io.github.concordattx.internal.caller;

/**
 * Derives a transaction's default name from its function. Lambda classes have no readable name, so a lambda is named
 * after its location in the source code.
 */
public final class FunctionNames extends ClassValue<String> {
    private static final FunctionNames NAMES = new FunctionNames();

    public static String of(Object function) {
        return NAMES.get(function.getClass());
    }

    /** Searches the stack, which usually still contains the method that created the lambda when it is first used. */
    @Override
    protected String computeValue(Class<?> type) {
        if (!type.isHidden()) {
            return type.getName();
        }
        return StackWalker.getInstance(StackWalker.Option.RETAIN_CLASS_REFERENCE)
                .walk(frames -> frames.filter(frame -> frame.getDeclaringClass().isNestmateOf(type))
                        .findFirst())
                .map(frame -> frame.getClassName() + "." + frame.getMethodName() + ":" + frame.getLineNumber())
                .orElse(type.getName());
    }
}
