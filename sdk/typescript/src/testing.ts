export { enableTestMode, type TestMode, type TestModeOptions } from "./caller/test-mode.js";
