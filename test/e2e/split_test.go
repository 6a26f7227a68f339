package e2e

import (
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/test/support/dbserver"
	"github.com/concordat-tx/concordat/test/support/eventually"
	"github.com/concordat-tx/concordat/test/support/skip"
)

// commitByHand prepares and commits a branch, and then releases its run. Without a since, the refusal is only presumed.
const commitByHand = `
psql "$BANK" -qAt -v ON_ERROR_STOP=1 <<'SQL'
BEGIN;
CALL concordat.begin_branch('transfer-1:run00001', 60000, 2500, false, NULL, 5);
CREATE TABLE debit ();
SELECT receipt, split_part(receipt, '=', 2) AS branch FROM concordat.name_branch(false) receipt \gset
CALL concordat.mark_branch(:'receipt', 0);
PREPARE TRANSACTION :'branch';
COMMIT PREPARED :'branch';
SQL
curl -sSf --cacert "$CONCORDAT_CREDENTIALS" --cert "$CONCORDAT_CREDENTIALS" $CONCORDAT_HTTP_NODES/v1/transactions/transfer-1:release --json '{"run": "run00001"}'
`

// An operator follows the runbook's entry for the alert split.
func TestOperatorFindsASplit(t *testing.T) {
	t.Parallel()
	skip.IfMissing(t, dbserver.Installed())
	postgres, err := dbserver.StartPostgres(nil)
	must(t, err)
	t.Cleanup(func() { must(t, postgres.Close()) })
	name, err := postgres.NewDatabase(t.Context())
	must(t, err)
	d := startDev(t, t.TempDir(), "--postgres", "bank="+postgres.DSN(name, name))
	alerted := func() bool { return strings.Contains(d.operate("alerts", "list"), "transfer-1") }
	markers := func() string {
		return strings.TrimSpace(d.shell(`psql "$BANK" -Atc 'SELECT count(*) FROM concordat.marker'`, "BANK="+postgres.AdminDSN(name)))
	}

	d.shell(commitByHand, "BANK="+postgres.DSN(name, name))
	eventually.True(t, "the alert names the transaction", alerted)
	expectAll(t, d.shell("! concordat doctor --nodes "+d.Nodes+" --credentials "+d.OperatorCredentials), "BROKEN  cluster, split: participant bank")
	expectAll(t, d.operate("tx", "explain", "transfer-1"), "bank has COMMITTED the branch transfer-1:run00001:", "--acknowledge")
	expectAll(t, d.shell("concordat tx list --needs-operator --nodes "+d.Nodes+" --credentials "+d.OperatorCredentials), "split transactions at bank", "transfer-1")
	if n := markers(); n != "1" {
		t.Errorf("%s markers are left", n)
	}

	d.operate("tx", "resolve", "transfer-1", "--acknowledge", "--reason", "repaired")
	eventually.True(t, "the alert and the marker are gone", func() bool { return markers() == "0" && !alerted() })
}
