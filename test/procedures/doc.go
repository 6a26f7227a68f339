// Package procedures follows the procedures of docs/operate while real applications are connected. It has no API, and
// its tests have the build tag soak. test/README.md lists the procedures that other suites cover.
package procedures
