// Package shapes measures what real requests cost in each library, beside the same requests without a transaction. It
// has no API, and its benchmark has the build tag soak. test/sdk/README.md describes the method.
package shapes
