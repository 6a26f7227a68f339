import { processWide } from "../support/globals.js";

/** What the application has set up in this process. */
export const application = processWide("application", {
  /** Whether any pool or HTTP client is wrapped. */
  hasWrapped: false,
  isInTestMode: false,
  /** Runs a callback of a service. A framework may have to finish what the callback starts, as its request has ended. */
  aroundServiceCallback: (callback: () => unknown): unknown => callback(),
});
