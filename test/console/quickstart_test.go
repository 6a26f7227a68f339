package console

import (
	"os"
	"testing"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/dbserver"
	"github.com/concordat-tx/concordat/test/support/skip"
	"github.com/concordat-tx/concordat/test/support/testgroup"
)

// startQuickstart runs the script of 'make quickstart' until the test ends, and returns the link that it prints, and
// the id of the booking that rolls back.
func startQuickstart(t *testing.T) (link, rolledBack string) {
	skip.IfMissing(t, dbserver.Installed())

	// Descriptor 3 is closed if the test dies. The script would otherwise wait for Ctrl-C for ever.
	const command = `{ read -u 3; kill 0; } & exec docs/examples/quickstart/run.sh`
	env := []string{"PATH=" + cluster.Program("") + ":" + os.Getenv("PATH"), "TMPDIR=" + dbserver.OpenTemp(t)}
	script := localcluster.NewProcess("quickstart", "bash", t.TempDir(), []string{"-c", command}, env)
	must(t, script.Start())
	t.Cleanup(func() { must(t, script.Stop(cluster.Patience)) })
	return printed(t, script, `(http://\S+)\n`), printed(t, script, `transaction (\S+) rolled back`)
}

// A new user follows the README to a rollback that the console explains.
func TestQuickstart(t *testing.T) {
	testgroup.Gate(t)
	t.Parallel()
	link, rolledBack := startQuickstart(t)

	p := open(t, link)
	p.shows("Latest transactions")
	const rows = `[...document.querySelectorAll('main .card')[1].querySelectorAll('tbody tr')].map((tr) => [...tr.cells].slice(0, 4).map((td) => td.textContent).join('|'))`
	p.until(rows+`.join(' ') === %q`, "book a seat|Rolled back|payments|Application error in the caller, after 409 from seats book a seat|Committed|payments, seats|–")
	p.inspect("quickstart")

	p.press(`tbody a[href^="#/transaction?"]`)
	p.shows(rolledBack, "The application returned an error, so the transaction rolled back.",
		"The work prepared in payments was undone.", "Participantspayments", "Concordat does not receive its text")
	p.shows("The service seats answered 409.", "payments200", "seats409")
	p.inspect("quickstart-rollback")

	// The rollback is not in the log, so the list of aborts leads to it.
	p.visit("transactions?state=aborted", "No transactions match", "never reach the log")
	p.press("main p.note a")
	p.shows("book a seatRolled back")

	// The link works again, and returns to the same page. It also works in a second browser.
	p.press("[name=sign-out]")
	p.shows("It works for as long as the command runs.")
	eval[string](p, `location.href = %q`, link)
	p.shows("book a seatRolled back")
	open(t, link).shows("Latest transactions", "book a seat")
}
