package kotlin.coroutines;

/**
 * A stub for the last parameter of a compiled suspend function. Adding the real Kotlin library would change Spring's
 * behavior in every test.
 */
public interface Continuation<T> {}
