package explain

import (
	"github.com/concordat-tx/concordat/internal/ending"
	"github.com/concordat-tx/concordat/rpc/pb"
)

const errorReference = "https://github.com/concordat-tx/concordat/blob/main/docs/reference/errors.md"

// failure is the text for a cause. cause is a clause in the past tense, such as "a deadlock occurred".
type failure struct{ cause, advice string }

// failureOf returns the text for an ending, with its place.
func failureOf(e ending.Ending) failure {
	f, known := failures[e.Cause]
	if !known {
		f = failures[""]
	}
	f.cause += IfSet(" at %s", e.Dependency)
	if e.Party == ending.Service && e.Cause == pb.Report_UNAVAILABLE.String() {
		f.cause = "the service " + e.Dependency + " was unavailable"
		f.advice = "It did not respond, could not use its database, or rejected the call because of its route options or its CONCORDAT_SIGNING_KEYS. " +
			"See the application's error for details."
	}
	if e.IsRefusal() {
		f.cause = "a library refused to let the run commit" + IfSet(" at %s", e.Dependency)
		f.advice = "Retrying will not help. The application's error explains the cause and how to fix it."
	}
	if e.ErrorName != "" {
		if e.Cause == ending.ServiceError { // the library has replaced the response
			f.advice = "It has the error, with this transaction's id."
		}
		f.advice += " See " + errorReference + "#" + e.ErrorName
	}
	if e.Party == ending.Service {
		f.advice = "Read the log of the service " + e.Dependency + ". " + f.advice
	}
	return f
}

// failures describes each cause that ending.Of can find in a report.
var failures = map[string]failure{
	"": {
		"an unknown failure occurred",
		"See the error that the transaction returned to the application.",
	},
	pb.Report_APPLICATION_ERROR.String(): {
		"the application returned an error",
		"Look for the error or exception in the caller's output or log. Concordat does not receive its text, which may contain personal data. " +
			"To make errors easy to find, log the transaction id with them: use CurrentID in Go, currentId in Java and TypeScript, or current_id in Python.",
	},
	ending.ServiceError: {
		"a call failed",
		"If the service meant to decline the request, let it answer with a 4xx status, which does not count as a fault.",
	},
	ending.NoAnswer: {
		"a call was still unanswered",
		"The caller gave up or was canceled while it waited. Check whether the service is slow, overloaded or blocked by a lock.",
	},
	pb.Report_PANIC.String(): {
		"the transaction's function panicked",
		"Look for the stack trace in the caller's output or log. Concordat does not receive it.",
	},
	pb.Report_INVALID_SQL.String(): {
		"the database rejected a statement as invalid",
		"The statement had a syntax error, or named a table or column that does not exist. Check whether the caller was deployed before its migration. " +
			"The application's error has the details.",
	},
	pb.Report_DEADLOCK.String(): {
		"a deadlock occurred",
		"Transactions waited for each other's locks, and this one was ended so that the others could continue. A retry usually succeeds. To avoid the deadlock, " +
			"call services and lock rows in the same order everywhere. If the deadlock was within one database, PostgreSQL's log or SHOW ENGINE INNODB STATUS shows the statements.",
	},
	pb.Report_LOCK_TIMEOUT.String(): {
		"a lock timeout occurred",
		"The transaction waited too long for a lock. Such a wait is ended early if it is for another distributed transaction, or if the run can be retried. " +
			"Keep transactions short, and run 'concordat tx list' during a wait to see who holds the lock.",
	},
	pb.Report_SERIALIZATION_FAILURE.String(): {
		"a serialization failure occurred",
		"A concurrent transaction changed data that this one had read. That is normal at REPEATABLE READ and SERIALIZABLE, so allow retries. " +
			"For a frequently updated row, READ COMMITTED with SELECT ... FOR UPDATE waits instead of failing.",
	},
	pb.Report_DATABASE_INTERRUPTED.String(): {
		"a database was briefly unavailable",
		"The database was being drained, or the cluster had not admitted its server yet after a restart, a failover or a move to another cluster. " +
			"A retry succeeds once that is over. If it persists, run 'concordat doctor'.",
	},
	pb.Report_LOST_HOLD.String(): {
		"a hold was lost",
		"A service kept its database transaction open between calls, and a later call did not find it. After a restart or a deployment, a retry succeeds. " +
			"If this keeps happening, configure the load balancer to hash on the Concordat-Run header, and check that no two services share a name.",
	},
	pb.Report_EXHAUSTED.String(): {
		"a resource was exhausted",
		"A pool had no free connection, a service had no free thread, or PostgreSQL reached max_prepared_transactions. The application's error says which. " +
			"Callers limit their concurrency until the overload ends. If it persists, look for slow statements and hung services before you add capacity.",
	},
	pb.Report_OTHER_CONFLICT.String(): {
		"a conflict occurred",
		"A retry may succeed. A typical cause is a database that has just restarted or failed over. See the application's error for details.",
	},
	pb.Report_SECOND_CALL.String(): {
		"a second call used the same database",
		"Each call runs in its own database transaction, so the second call would not have seen the first call's writes. If both calls go to the same service, " +
			"enable the transaction's 'hold' option. If two services share the database, or one calls back into the other, move that work into a single service. " +
			"A client or proxy may also have retried a call after a timeout. See the application's error for details.",
	},
	pb.Report_MISSING_RECEIPT.String(): {
		"a call returned no receipt",
		"A service did not take part in the transaction. The application's error identifies it. " + receiptRemedies,
	},
	pb.Report_ROLLBACK_ONLY.String(): {
		"the run was marked rollback-only",
		"The caller or a service called SetRollbackOnly (setRollbackOnly, set_rollback_only), failed in a nested " +
			"transaction function, or did something that is not allowed in a distributed transaction, such as sending its own COMMIT. " +
			"Retrying will not help. The application's error explains the cause and how to fix it.",
	},
	pb.Report_RUN_TIMEOUT.String(): {
		"the timeout expired",
		"The transaction's function took longer than its timeout, which is 10 s by default and at most 60 s. Move slow work out of it, or raise the timeout. " +
			"The run may also have waited for a lock: 'concordat tx list' shows such waits while they last.",
	},
	pb.Report_CANCELED.String(): {
		"the run was canceled",
		"The application canceled the transaction, for example because its own client had disconnected or its deadline had passed. " +
			"In development, 'concordat dev check-rollback' also cancels transactions.",
	},
	pb.Report_CLUSTER_ERROR.String(): {
		"a request to the cluster failed",
		"The cluster rejected a request or did not respond. See the application's error for the reason, and run 'concordat doctor' to check the cluster.",
	},
	pb.Report_UNAVAILABLE.String(): {
		"a database or service was unavailable",
		"A database may have been unreachable, or refused to begin or prepare a branch; run 'concordat doctor' to check. Otherwise, a service did not respond, " +
			"or rejected the call because of its route options or its CONCORDAT_SIGNING_KEYS. See the application's error for details.",
	},
	pb.Report_ABANDONED.String(): {
		"the caller abandoned a prepared branch",
		"The caller neither committed nor rolled back before the run timed out. It probably crashed, was killed, or lost its connection to the cluster. " +
			"The agents roll back all of the run's branches. Check the caller's log for the cause.",
	},
}
