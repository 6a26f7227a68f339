// Package auth authenticates connections with mutual TLS 1.3.
// It is not public: its API may change in any release.
//
// Every certificate names one Identity by a SPIFFE ID. A dialer verifies that identity instead of the host name, because
// nodes move and pods reuse addresses. A process finds and reloads its Credentials.
//
// A Directory holds the CA that issues them. The CA's key stays outside the cluster: otherwise every node and every
// backup could issue any identity. See docs/operate/security.md.
package auth
