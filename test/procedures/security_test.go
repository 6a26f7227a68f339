//go:build soak

package procedures

import (
	"crypto/rand"
	"path/filepath"
	"testing"

	"github.com/concordat-tx/concordat/test/sdk/harness"
	"github.com/concordat-tx/concordat/test/support/document"
)

// The applications keep running. The old certificate is then revoked, as after the theft of a key.
func TestRenewAndRevokeCertificates(t *testing.T) {
	d := deployAll(t)
	serial := d.run(`concordat cert list | awk '$1 == "client/shop" { print $2 }'`)
	d.run("concordat cert renew")
	d.reload()
	d.wantWorking()

	d.run("concordat access revoke --serial %s", serial)
	d.wantWorking()
	d.restartNodes()
	d.wantWorking()
}

func TestRotateCA(t *testing.T) {
	d := deployAll(t)
	for _, step := range []string{"add", "switch", "remove"} {
		d.run("concordat cert rotate-ca %s", step)
		d.reload()
		d.wantWorking()
	}
	d.restartNodes()
	d.wantWorking()
}

func TestReplaceLostCA(t *testing.T) {
	d := deployAll(t)
	d.stop("n1", "n2", "n3")
	d.createCA("")
	d.start("n1", "n2", "n3")
	d.restartApps()
	d.wantWorking()
}

func TestTokens(t *testing.T) {
	d := deployAll(t)
	token := d.run("concordat token create client/shop 2>/dev/null")
	d.restartApps("CONCORDAT_CREDENTIALS=", "CONCORDAT_TOKEN="+token, "CONCORDAT_CA="+filepath.Join(d.dir, "ca/ca.pem"))
	d.wantWorking()
}

// During each rollout, an instance with the new keys and one with the previous keys call each other.
func TestRotateSigningKey(t *testing.T) {
	d := deploy(t, harness.Postgres)
	oldKey, newKey := string(harness.FirstKey), rand.Text()+rand.Text()
	for i, keys := range []string{oldKey + "," + newKey, newKey + "," + oldKey, newKey} {
		previous := d.apps["go"]
		next := harness.StartApp(t, "go", "sql+http", d.pools(), append(d.appSettings(), harness.KeysVariable+"="+keys)...)
		_, err := d.post(previous, harness.Transaction(booking(next, int64(2*i+1))...))
		must(t, err)
		_, err = d.post(next, harness.Transaction(booking(previous, int64(2*i+2))...))
		must(t, err)
		d.apps["go"] = next
	}
	d.wantWorking()
}

// The page's own commands issue the certificates. The root CA is then rotated while the applications keep running.
func TestOwnCA(t *testing.T) {
	d := plan(t, harness.Postgres)
	page := document.Blocks(t, harness.Root(), []string{"IP:127.0.0.1", d.addresses("IP:%s")}, "docs/examples/own-ca/README.md: Issuing the certificates")
	d.run(`%s%s
		rm ../ca/*.pem
		for id in n1 n2 n3; do issue node $id east; sed -i "s|node-$id.pem|$PWD/$id|" ../ca/node-$id.yaml; done
		issue client shop west
		cp ann/* ../ca`, page[0].Commands, page[1].Commands)

	d.appEnv = []string{"CONCORDAT_CREDENTIALS=" + filepath.Join(d.dir, "pki/shop")}
	d.launch(allLanguages()...)

	d.run(`mkdir next; cd next; %s%s
		for id in n1 n2 n3; do issue node $id east; done
		issue client shop west`, page[0].Commands, page[1].Commands)
	for _, step := range []string{
		"cat next/pki/root.crt >>pki/$name/ca.crt",
		"cp next/pki/$name/tls.* pki/$name",
		"cp next/pki/root.crt pki/$name/ca.crt",
	} {
		d.run("for name in n1 n2 n3 shop ann; do %s; done; cp pki/ann/* ca", step)
		d.reload()
		d.wantWorking()
	}
	d.restartNodes()
	d.wantWorking()
}

func TestIntermediateCA(t *testing.T) {
	d := plan(t, harness.Postgres)
	page := document.Blocks(t, harness.Root(), nil, "docs/examples/own-ca/README.md")
	d.run("%s%s", page[0].Commands, page[len(page)-1].Commands)
	d.createCA("--ca pki/sub.pem")
	d.launch(allLanguages()...)
}
