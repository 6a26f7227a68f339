/**
 * Tracks the work of one handler or transaction function, and decides whether it may commit. A {@code Request} owns its
 * {@code Branches}, {@code Call}s and {@code Effects}. In a service, {@code Admission} verifies and admits the request,
 * and {@code Incoming} finishes it and builds the response.
 *
 * <p>See {@code docs/design/libraries/request.md} for the specification.
 */
package io.github.concordattx.internal.request;
