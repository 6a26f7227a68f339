// Package failpoint defines a crash point before and after each durable step and each message of the protocol. It is
// not public: its API may change in any release. The product's source does not contain them; Build inserts them with an
// overlay. The resulting binary is controlled by environment variables.
//
// CONCORDAT_FAILPOINT=NAME[:N] makes the process kill itself with SIGKILL the first (or Nth) time it reaches the
// point. With the prefix "hold ", only the goroutine that reaches the point blocks, until the process is armed
// again.
//
// CONCORDAT_FAILPOINT_DIR names a control directory. On SIGUSR2 the process reads a new setting from PID.arm and
// removes that file. When it reaches the point, it writes the name to PID.died or PID.held.
//
// CONCORDAT_FAILPOINT_LOG names a file to which every hit is appended with one write. A goroutine stays on its
// thread between a "before" and its "after" point, so strace shows the system calls between them.
package failpoint

// Variable, DirVariable and LogVariable are the environment variables.
const (
	Variable    = "CONCORDAT_FAILPOINT"
	DirVariable = "CONCORDAT_FAILPOINT_DIR"
	LogVariable = "CONCORDAT_FAILPOINT_LOG"
)
