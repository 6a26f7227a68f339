import { processWide } from "../support/globals.js";

/** What the application has set up in this process. */
export const application = processWide("application", {
  /** Whether any pool or HTTP client is wrapped. */
  hasWrapped: false,
  isInTestMode: false,
});
