package kotlin.coroutines;

/** The last parameter of a compiled suspend function. Kotlin's own library would change how Spring runs every test. */
public interface Continuation<T> {}
