package auth

import (
	"bytes"
	"cmp"
	"crypto/rand"
	"encoding/hex"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/gofrs/flock"

	"github.com/concordat-tx/concordat/internal/owner"
	"github.com/concordat-tx/concordat/internal/textfile"
)

// Directory is the path of a directory that holds a CA and the credentials that it has issued:
//
//	ca-key.pem       the CA with its private key
//	ca-key-next.pem  the next CA, during a rotation
//	ca.pem           the trusted CA certificates, for clients that have a token
//	ROLE-NAME.pem    the credentials of one identity
//	issued.log       the identity, serial number and expiry of every certificate
//	curlrc           a curl configuration with the credentials of Admin
//	signing-keys     the keys that applications share, once SigningKeys was called
//
// Its methods take a file lock and replace files atomically, so several processes can use it at once.
type Directory string

// Admin is the operator that every Directory has. A client uses it if it is given a directory instead of a file.
var Admin = Operator.Named("admin")

const (
	caKeyFile     = "ca-key.pem"
	nextCAKeyFile = "ca-key-next.pem"
	issuedFile    = "issued.log"
)

func (d Directory) path(name string) string { return filepath.Join(string(d), name) }

// File returns the path of an identity's credentials.
func (d Directory) File(id Identity) string { return d.path(string(id.Role) + "-" + id.Name + ".pem") }

// CAFile returns the path of the trusted CA certificates.
func (d Directory) CAFile() string { return d.path("ca.pem") }

// CAKeyFile returns the path of the CA's private key.
func (d Directory) CAKeyFile() string { return d.path(caKeyFile) }

// CurlFile returns the path of the configuration for curl -K.
func (d Directory) CurlFile() string { return d.path("curlrc") }

// SigningKeysFile returns the path of the file that SigningKeys reads.
func (d Directory) SigningKeysFile() string { return d.path("signing-keys") }

// SigningKeys returns the keys with which applications sign the headers of interactive transactions. The first call
// creates one. Nodes and agents do not use them.
func (d Directory) SigningKeys() (string, error) {
	err := d.locked(func() error {
		if exists(d.SigningKeysFile()) {
			return nil
		}
		return writeFile(d.SigningKeysFile(), []byte(NewSigningKey()+"\n"))
	})
	if err != nil {
		return "", err
	}

	keys, err := textfile.ReadFile(d.SigningKeysFile(), textfile.MaxBytes)
	return strings.TrimSpace(string(keys)), err
}

// NewSigningKey returns a key of 256 random bits.
func NewSigningKey() string {
	key := make([]byte, 32)
	rand.Read(key)
	return hex.EncodeToString(key)
}

// HasCA reports whether the directory holds a CA.
func (d Directory) HasCA() bool { return exists(d.CAKeyFile()) }

// CA reads the directory's CA.
func (d Directory) CA() (*CA, error) { return readCA(d.CAKeyFile()) }

// Create creates the directory with mode 0700, a CA and the credentials of Admin, unless the CA exists.
func (d Directory) Create() error { return d.CreateWith(nil) }

// CreateWith is like Create, but stores ca instead of a new CA, unless ca is nil.
func (d Directory) CreateWith(ca *CA) error {
	if err := owner.CheckLinks(string(d)); err != nil {
		return err
	}
	if err := os.MkdirAll(string(d), 0o700); err != nil {
		return err
	}
	return d.locked(func() error {
		if !d.HasCA() {
			if err := d.createCA(ca); err != nil {
				return err
			}
		}
		if exists(d.CurlFile()) {
			return nil
		}
		return d.createAdmin()
	})
}

func (d Directory) createCA(ca *CA) (err error) {
	if err := os.Chmod(string(d), 0o700); err != nil {
		return err
	}
	if ca == nil {
		if ca, err = NewCA(); err != nil {
			return err
		}
	}
	return d.saveCA(caKeyFile, ca)
}

// createAdmin writes the files that clients use. The curl configuration is last and marks the directory complete.
func (d Directory) createAdmin() error {
	ca, err := d.CA()
	if err != nil {
		return err
	}
	if _, err := d.issue(ca, Request{Identity: Admin}); err != nil {
		return err
	}
	if err := writeFile(d.CAFile(), encodeCertificates(ca.certificates()...)); err != nil {
		return err
	}
	abs, err := filepath.Abs(string(d))
	if err != nil {
		return err
	}
	cert := strings.ReplaceAll(Directory(abs).File(Admin), ":", `\:`) // for curl, a colon starts a password
	return writeFile(d.CurlFile(), fmt.Appendf(nil, "cacert = %q\ncert = %q\nproto-default = https\n", Directory(abs).CAFile(), cert))
}

// Issue writes credentials with a new key to File(r.Identity), replacing any previous ones. The certificate keeps
// their hosts.
func (d Directory) Issue(r Request) (c *Credentials, err error) {
	err = d.withCA(func(ca *CA) error {
		c, err = d.issue(ca, r)
		return err
	})
	return c, err
}

// Renew is like Issue, for identities that have a file. Without ids it renews all. If validity is 0, each certificate
// is valid for as long as the previous one was.
func (d Directory) Renew(validity time.Duration, ids ...Identity) (renewed []*Credentials, err error) {
	err = d.withCA(func(ca *CA) error {
		list, err := d.load(ids)
		for _, old := range list {
			r := requestOf(old.Self())
			r.Validity = cmp.Or(validity, r.Validity)
			c, err := d.issue(ca, r)
			if err != nil {
				return err
			}
			renewed = append(renewed, c)
		}
		return err
	})
	return renewed, err
}

func (d Directory) issue(ca *CA, r Request) (*Credentials, error) {
	if old, err := Load(d.File(r.Identity)); err == nil && r.isServer() {
		r.Hosts = slices.Concat(r.Hosts, old.Self().Hosts())
	}
	c, err := ca.Issue(r)
	if err != nil {
		return nil, err
	}
	if err := d.record(c); err != nil {
		return nil, err
	}
	c.path = d.File(r.Identity)
	return c, writeFile(c.path, c.PEM())
}

// record appends a certificate to issuedFile, so that an operator can revoke it after its file was replaced.
func (d Directory) record(c *Credentials) error {
	f, err := os.OpenFile(d.path(issuedFile), os.O_WRONLY|os.O_APPEND|os.O_CREATE|syscall.O_NOFOLLOW, 0o600)
	if err != nil {
		return err
	}
	_, err = fmt.Fprintln(f, c.Self().Identity, c.Self().Serial(), c.Expires().Format(time.RFC3339))
	return errors.Join(err, f.Sync(), f.Close())
}

// Missing returns the identities that have an unexpired certificate but no file. Renew and a rotation cannot include them.
func (d Directory) Missing() (missing []Identity, err error) {
	log, err := os.ReadFile(d.path(issuedFile))
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	for line := range strings.Lines(string(log)) {
		var name, serial, expiry string
		_, _ = fmt.Sscan(line, &name, &serial, &expiry) // a crash may have torn the line
		id, invalid := ParseIdentity(name)
		end, torn := time.Parse(time.RFC3339, expiry)
		expired := torn == nil && time.Now().After(end)
		if invalid == nil && !expired && !slices.Contains(missing, id) && !exists(d.File(id)) {
			missing = append(missing, id)
		}
	}
	return missing, err
}

// List returns the credentials in the directory, ordered by role and name.
func (d Directory) List() ([]*Credentials, error) { return d.load(nil) }

// load returns the credentials of ids, or all if ids is empty.
func (d Directory) load(ids []Identity) (list []*Credentials, err error) {
	if len(ids) == 0 {
		entries, err := os.ReadDir(string(d))
		if err != nil {
			return nil, err
		}
		for _, entry := range entries {
			name, isPEM := strings.CutSuffix(entry.Name(), ".pem")
			if id, err := ParseIdentity(strings.Replace(name, "-", "/", 1)); err == nil && isPEM {
				ids = append(ids, id)
			}
		}
	}
	for _, id := range ids {
		c, err := Load(d.File(id))
		if err != nil {
			return nil, fmt.Errorf("%w; create the file with '%s'", err, id.IssueCommand())
		}
		list = append(list, c)
	}
	return list, nil
}

// A CA is rotated in three steps. Each rewrites all credentials, and every process must have loaded its file before
// the next step. Files of two successive steps accept each other. An interrupted step can be repeated.

// AddCA is the first step of a rotation: it makes all credentials trust the next CA too. If next is nil, AddCA creates
// it, unless the current CA is a subordinate.
func (d Directory) AddCA(next *CA) error {
	return d.rotate(func(ca *CA) (err error) {
		if !ca.signer.Leaf.Equal(ca.trusted[0]) {
			return errors.New("the previous rotation is not finished; run 'concordat cert rotate-ca remove' first")
		}
		switch {
		case len(ca.trusted) > 1 && (next == nil || next.signer.Leaf.Equal(ca.trusted[1])):
			return nil
		case len(ca.trusted) > 1:
			return errors.New("another CA was added before; finish that rotation first, with 'concordat cert rotate-ca switch' and 'remove'")
		case next == nil && !isRoot(ca.signer.Leaf):
			return errors.New("the CA is a subordinate; get the next one from the CA above it, and name its file with --ca")
		case next == nil:
			if next, err = newCA(ca.domain()); err != nil {
				return err
			}
		case next.domain() != ca.domain():
			return fmt.Errorf("the next CA needs the URI %s, but has %s", uriOf(ca.domain()), uriOf(next.domain()))
		case bytes.Equal(next.signer.Leaf.RawSubjectPublicKeyInfo, ca.signer.Leaf.RawSubjectPublicKeyInfo):
			return errors.New("the next CA needs a new key")
		}
		ca.trusted = append(ca.trusted, next.signer.Leaf)
		ca.parents = append(ca.parents, next.parents...)
		return d.saveCA(nextCAKeyFile, next)
	})
}

// SwitchCA is the second step of a rotation: the next CA issues all credentials again.
func (d Directory) SwitchCA() error {
	return d.rotate(func(ca *CA) error {
		if len(ca.trusted) == 1 {
			return errors.New("there is no new CA; run 'concordat cert rotate-ca add' first")
		}
		if ca.signer.Leaf.Equal(ca.trusted[1]) {
			return nil
		}
		next, err := readCA(d.path(nextCAKeyFile))
		if err == nil {
			ca.signer = next.signer
		}
		return err
	})
}

// RemoveCA is the last step of a rotation: all credentials stop trusting the previous CA.
func (d Directory) RemoveCA() error {
	return d.rotate(func(ca *CA) error {
		if ca.trusted = ca.trusted[len(ca.trusted)-1:]; !ca.signer.Leaf.Equal(ca.trusted[0]) {
			return errors.New("the old CA is still in use; run 'concordat cert rotate-ca switch' first")
		}
		return os.RemoveAll(d.path(nextCAKeyFile))
	})
}

// rotate changes the CA and rewrites all credentials to match it.
func (d Directory) rotate(change func(*CA) error) error {
	return d.withCA(func(ca *CA) error {
		list, err := d.List()
		if err != nil {
			return err
		}
		if err := change(ca); err != nil {
			return err
		}
		if err := d.saveCA(caKeyFile, ca); err != nil {
			return err
		}
		for _, c := range list {
			if b := c.current.Load(); b.Certificate.CheckSignatureFrom(ca.signer.Leaf) == nil {
				err = writeFile(c.path, encode(b.pair, ca.certificates()))
			} else {
				_, err = d.issue(ca, requestOf(b.Peer))
			}
			if err != nil {
				return err
			}
		}
		return writeFile(d.CAFile(), encodeCertificates(ca.certificates()...))
	})
}

// withCA calls use with the directory's CA, under the lock.
func (d Directory) withCA(use func(*CA) error) error {
	if _, err := os.Stat(d.CAKeyFile()); errors.Is(err, fs.ErrPermission) {
		return err
	} else if err != nil {
		return fmt.Errorf("%s is not a directory with a CA; set --credentials to the directory that 'concordat init' created", d)
	}
	return d.locked(func() error {
		ca, err := d.CA()
		if err != nil {
			return err
		}
		return use(ca)
	})
}

func (d Directory) locked(run func() error) error {
	if err := owner.CheckLinks(string(d)); err != nil {
		return err
	}
	lock := flock.New(d.path(".lock"), flock.SetFlag(os.O_CREATE|os.O_RDONLY|syscall.O_NOFOLLOW))
	if err := lock.Lock(); err != nil {
		return fmt.Errorf("lock %s: %w", d, err)
	}
	return errors.Join(run(), lock.Unlock())
}

func (d Directory) saveCA(name string, ca *CA) error {
	return writeFile(d.path(name), encode(ca.signer, ca.certificates()))
}

// writeFile replaces a file atomically and durably. The file gets mode 0600.
func writeFile(path string, data []byte) error {
	dir, err := os.Open(filepath.Dir(path))
	if err != nil {
		return err
	}
	defer dir.Close()
	f, err := os.CreateTemp(dir.Name(), ".new-")
	if err != nil {
		return err
	}
	defer os.Remove(f.Name())
	_, err = f.Write(data)
	if err := errors.Join(err, f.Sync(), f.Close()); err != nil {
		return err
	}
	return errors.Join(os.Rename(f.Name(), path), dir.Sync())
}
