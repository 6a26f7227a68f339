package io.github.concordattx.internal.caller;

/** Names a transaction after its function. A lambda's class has no readable name, so its place in the source is used. */
public final class FunctionNames extends ClassValue<String> {
    private static final FunctionNames NAMES = new FunctionNames();

    public static String of(Object function) {
        return NAMES.get(function.getClass());
    }

    /** When a lambda is first used, the method that has created it is usually still on the stack. */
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
