// Package sdk is the black-box suite for libraries: see README.md. It is not public: its API may change in any release.
package sdk
