package explain

// KeepOneRecovery is the advice for nodes that were recovered separately. It deletes nothing, and names no survivor,
// because only the operator can compare the logs from before the recoveries.
const KeepOneRecovery = "accept no database server; keep one of these clusters, and let the other nodes join it, as " +
	"'If you have recovered several nodes' in docs/operate/quorum-loss.md describes"
