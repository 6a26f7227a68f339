package compat

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io/fs"
	"math"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/concordat-tx/concordat/cluster/backup"
	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

// TestOperatorsFiles uses the files that the operator of a secured cluster keeps. recordDeployment lists them.
func TestOperatorsFiles(t *testing.T) {
	eachRelease(t, "deployment.zip", func() []byte { return recordDeployment(t) }, func(t *testing.T, fixture []byte) {
		for name, check := range map[string]func(*deployment){
			"CA directory": checkCA, "configuration": checkConfiguration, "backup": checkBackup, "restore point and dump": checkPointAndDump,
		} {
			t.Run(name, func(t *testing.T) {
				t.Parallel()
				d := newDeployment(t, cluster.Program("concordat"))
				extract(t, fixture, d.dir)
				must(t, filepath.WalkDir(d.dir, func(path string, _ fs.DirEntry, _ error) error { return os.Chmod(path, 0o700) }))
				check(d)
			})
		}
	})
}

func (d *deployment) wantText(got string, parts ...string) {
	d.t.Helper()
	for _, part := range parts {
		if !strings.Contains(got, part) {
			d.t.Errorf("%q is missing from:\n%s", part, got)
		}
	}
}

func checkCA(d *deployment) {
	d.wantText(d.run("cert list"), "node/n1", "operator/admin", "operator/eve", "client/shop", "backup/nightly")

	// Only issued.log knows of a certificate whose file is gone.
	must(d.t, os.Rename(d.path("ca/operator-eve.pem"), d.path("eve.pem")))
	missing, err := auth.Directory(d.path("ca")).Missing()
	must(d.t, err)
	d.wantText(fmt.Sprint(missing), "operator/eve")
	must(d.t, os.Rename(d.path("eve.pem"), d.path("ca/operator-eve.pem")))

	// A node and an operator accept each other, although only one of them has a certificate of this program.
	d.run("cert issue operator bob")
	d.startNode()
	d.await("cluster bootstrap --credentials ca/operator-bob.pem")

	released := d.read("ca/signing-keys")
	keys, err := auth.Directory(d.path("ca")).SigningKeys()
	if want := strings.TrimSpace(string(released)); err != nil || keys != want {
		d.t.Errorf("the signing keys are %q, want %q: %v", keys, want, err)
	}
	for _, step := range []string{"renew --validity 24h", "rotate-ca add", "rotate-ca switch", "rotate-ca remove"} {
		d.run("cert " + step)
	}
}

// settingsFrom returns the values that a command takes from its configuration file, as facts.
func (d *deployment) settingsFrom(command, file string) (facts []string) {
	var printed struct {
		Settings []struct{ Name, Value, Source string }
	}
	must(d.t, json.Unmarshal([]byte(d.run("config print "+command+" -o json --config "+file)), &printed))
	for _, s := range printed.Settings {
		if strings.HasPrefix(s.Source, file) {
			facts = append(facts, fmt.Sprintf("%s: %s = %s", file, s.Name, strings.TrimPrefix(s.Value, d.dir+"/")))
		}
	}
	return facts
}

func (d *deployment) settings() []string {
	return slices.Concat(d.settingsFrom("server", "ca/node-n1.yaml"), d.settingsFrom("server", "every-setting.yaml"), d.settingsFrom("cluster status", "ca/admin.yaml"))
}

func checkConfiguration(d *deployment) {
	d.run("config check server --config ca/node-n1.yaml --data-dir n1")
	d.run("config check server --config every-setting.yaml") // it also reads every-database.yaml
	for _, fact := range lost(lines(d.read("settings.txt")), d.settings()) {
		d.t.Errorf("this setting is now ignored, or has another value: %s", fact)
	}
}

// postponeExpiry makes the tokens in a backup valid forever, which a cluster does not allow.
func (d *deployment) postponeExpiry(name string) {
	state, _, err := backup.ReadFile(d.path(name)) // it fails unless the state is encoded again to the same bytes
	must(d.t, err)
	for _, token := range state.Policy().Tokens {
		token.ExpiresMS = math.MaxInt64 / 1_000_000
	}

	var file bytes.Buffer
	must(d.t, backup.Write(&file, state.Snapshot(), time.Now()))
	d.write(name, file.String())
}

func checkBackup(d *deployment) {
	d.postponeExpiry("backup")
	d.run("cluster restore backup --config ca/node-n1.yaml --data-dir n1")
	d.startNode()
	d.awaitHighestVersion()

	d.wantText(d.run("participants list"), "seats", "postgres")
	d.wantText(d.run("access list"), "client/shop", "seats", "orders-", "backup/nightly", "operator/eve")
	d.wantText(d.run("audit"), "Access.SetGrant", "Access.CreateToken", "left the company", "backup/nightly", "Restore")
	d.wantText(d.run("tx get orders-1 --credentials ca/client-shop.pem"), "orders-1")

	d.run("cluster backup new.backup --credentials ca/backup-nightly.pem")
	for _, revoked := range []string{"ca/operator-eve.pem", "ca/viewer-stolen.pem"} {
		out, _ := d.try("audit --credentials " + revoked)
		d.wantText(out, "revoked")
	}
	for file, want := range map[string]int{"valid.token": 200, "revoked.token": 401} {
		if got := d.statusWithToken(string(d.read(file))); got != want {
			d.t.Errorf("%s gets the status %d, want %d", file, got, want)
		}
	}
}

func (d *deployment) awaitHighestVersion() {
	eventually.True(d.t, "the highest cluster version", func() bool {
		out, _ := d.try("cluster status")
		return strings.Contains(out, fmt.Sprintln("cluster version", fsm.MaxVersion)) && strings.Contains(out, "Leader, ready")
	})
}

func checkPointAndDump(d *deployment) {
	// A new database stands in for one that was recovered to the point: it has the point's stamp.
	conn, err := pgx.Connect(d.t.Context(), d.startDatabase())
	must(d.t, err)
	defer conn.Close(d.t.Context())
	_, err = conn.Exec(d.t.Context(), `INSERT INTO concordat.participant (name, incarnation, stamp) VALUES ('seats', 'recovered', $1)
		ON CONFLICT (name) DO UPDATE SET stamp = $1`, decode(d.t, d.read("point.json"))["stamp"])
	must(d.t, err)

	d.run("restore-point restore point.json --config ca/node-n1.yaml --data-dir n1 --databases-file databases.yaml")
	d.startNode("--databases-file", "databases.yaml")
	d.awaitHighestVersion()
	d.commitAsShop("orders-2")
	d.wantText(d.run("audit"), "left the company", "RestorePoint")

	// Only scripts read a manifest, so a new one must have all that a released one has.
	d.await("dump dump --databases-file readers.yaml")
	for _, fact := range lost(manifestFacts(d.t, d.read("manifest.json")), manifestFacts(d.t, d.read("dump/manifest.json"))) {
		d.t.Errorf("this was in a dump's manifest, and is now changed or gone: %s", fact)
	}
}

// manifestFacts lists the fields of a manifest with their types, and the names of its files.
func manifestFacts(t *testing.T, text []byte) (facts []string) {
	manifest := decode(t, text)
	for key, value := range manifest {
		facts = append(facts, fmt.Sprintf("%s %T", key, value))
	}

	files, _ := manifest["files"].([]any)
	for _, file := range files {
		fields, _ := file.(map[string]any)
		for key, value := range fields {
			facts = append(facts, fmt.Sprintf("%s of %s: %s %T", fields["name"], fields["participant"], key, value))
		}
	}
	return facts
}
