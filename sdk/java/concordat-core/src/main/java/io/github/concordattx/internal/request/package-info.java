/**
 * The work of one handler, and whether it may commit. A {@code Request} has {@code Branches}, {@code Call}s and {@code
 * Effects}. In a service, {@code Admission} lets it in, and {@code Incoming} answers it.
 *
 * <p>The rules are in {@code docs/design/libraries/request.md}.
 */
package io.github.concordattx.internal.request;
