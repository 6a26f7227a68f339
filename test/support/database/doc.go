// Package database runs private PostgreSQL and MariaDB servers for the tests. It is not public: its API may change in any release.
//
// Each server uses the system's binaries, a temporary directory, a free loopback port, an unprivileged user and a
// random password. It can be killed, paused and restarted. On Linux it exits with this process.
package database
