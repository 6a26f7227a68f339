package compat

import (
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"io/fs"
	"os"
	"strings"
	"testing"
	"time"
)

// everySetting has each setting of a node.
const everySetting = `id: n1
advertise: n1.example.com:7002
alert-after: 45s
alert-repeat: 2m
alert-webhook: http://alertmanager.example.com:9093/api/v2/alerts
credentials: ca/node-n1.pem
data-dir: data/n1
databases-file: every-database.yaml
disk-reserve: 0.1
http-advertise: n1.example.com:7202
http-listen: :7202
insecure: false
listen: :7002
log-format: json
log-level: warn
max-in-flight: 5000
max-in-flight-bytes: 100000000
max-participants: 8
otlp-endpoint: http://collector.example.com:4318
peers: [n1=n1.example.com:7102, n2=n2.example.com:7102, n3=n3.example.com:7102]
pprof: true
raft-listen: :7102
retention: 2h
retention-count: 100000
retention-outcomes: 1000000
wan: true
`

const everyDatabase = `seats:
  postgres: postgres://concordat_agent@db1.example.com/seats?sslmode=require
  password-file: agent.password
  allow-sql: true
  max-branches: 50
  max-connections: 40
  accept-lost-commits: true
payments:
  mysql: concordat_agent@tcp(db2.example.com:3306)/payments?tls=true
  password-env: PAYMENTS_PASSWORD
`

// recordDeployment returns an archive with:
//
//	ca/                  the CA directory, with the configuration files that 'concordat init' writes
//	every-*.yaml         a node's configuration and its databases file, which no test starts a node with
//	settings.txt         the values that the program reads from the configuration files
//	backup               a backup with grants, tokens, revocations, audit records, a database and a transaction
//	*.token              the secrets of a valid and a revoked token
//	point.json           a restore point of the same cluster
//	manifest.json        the manifest of its dump
//
// Its keys protect nothing but this fixture.
func recordDeployment(t *testing.T) []byte {
	d := newDeployment(t, recordingProgram())
	d.run("init --dir ca --nodes n1=127.0.0.1")
	for _, identity := range []string{"operator eve", "viewer stolen", "client shop", "backup nightly"} {
		d.run("cert issue " + identity)
	}
	d.prolongCertificates()
	d.write("every-setting.yaml", everySetting)
	d.write("every-database.yaml", everyDatabase)
	d.write("settings.txt", string(encodeFacts(d.settings())))

	d.startDatabase()
	node := d.startNode("--databases-file", "databases.yaml")
	d.await("cluster bootstrap")
	d.await("access grant client/shop --participant seats --id-prefix orders-")
	d.run("access grant backup/nightly --pause seats")
	d.run("access revoke operator/eve", "--reason", "left the company")
	stolen, err := tls.LoadX509KeyPair(d.path("ca/viewer-stolen.pem"), d.path("ca/viewer-stolen.pem"))
	must(t, err)
	d.run("access revoke --serial " + stolen.Leaf.SerialNumber.Text(16))
	d.createToken("valid")
	d.run("token revoke " + d.createToken("revoked"))
	d.commitAsShop("orders-1")

	d.await("restore-point create point.json --credentials ca/backup-nightly.pem")
	d.await("dump dump --databases-file readers.yaml --credentials ca/backup-nightly.pem")
	d.write("manifest.json", string(d.read("dump/manifest.json")))
	d.run("cluster backup backup --credentials ca/backup-nightly.pem")
	must(t, node.Kill())

	d.write("agent.password", "not a real password\n")
	d.write("ca/curlrc", strings.ReplaceAll(string(d.read("ca/curlrc")), d.dir, "/etc/concordat"))
	for _, name := range []string{"n1", "n1.log", "dump", "databases.yaml", "readers.yaml", "setup.yaml"} {
		must(t, os.RemoveAll(d.path(name)))
	}
	return archive(t, d.dir)
}

// prolongCertificates signs each certificate in the CA directory again, so that it is valid whenever a test runs. The
// program allows at most 10 years.
func (d *deployment) prolongCertificates() {
	ca, err := tls.LoadX509KeyPair(d.path("ca/ca-key.pem"), d.path("ca/ca-key.pem"))
	must(d.t, err)
	names, err := fs.Glob(os.DirFS(d.dir), "ca/*.pem")
	must(d.t, err)
	encode := func(der []byte) string {
		return string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der}))
	}

	var replacements []string // of a certificate that several files have, the first copy is used
	for _, name := range names {
		block, _ := pem.Decode(d.read(name))
		old, err := x509.ParseCertificate(block.Bytes)
		must(d.t, err)
		template := *old
		template.NotBefore = old.NotBefore.AddDate(-20, 0, 0)
		template.NotAfter = old.NotAfter.AddDate(200, 0, 0)
		der, err := x509.CreateCertificate(rand.Reader, &template, ca.Leaf, old.PublicKey, ca.PrivateKey)
		must(d.t, err)
		replacements = append(replacements, encode(old.Raw), encode(der), old.NotAfter.Format(time.RFC3339), template.NotAfter.Format(time.RFC3339))
	}

	for _, name := range append(names, "ca/issued.log") {
		d.write(name, strings.NewReplacer(replacements...).Replace(string(d.read(name))))
	}
}

// createToken saves the secret of a new token as NAME.token, and returns its id.
func (d *deployment) createToken(name string) (id string) {
	created := decode(d.t, []byte(d.run("token create -o json viewer/"+name)))
	d.write(name+".token", created["secret"].(string))
	return created["token"].(map[string]any)["id"].(string)
}
