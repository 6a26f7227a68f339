package sdk

import (
	"cmp"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/binary"
	"encoding/json"
	"encoding/pem"
	"net"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"time"
	"unicode/utf16"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
)

// serverVectors is the content of sdk/testdata/servers.json, which explains the fields.
type serverVectors struct {
	Authorities []struct{ Name, Issuer, URI string }
	Cases       []serverVector
}

type serverVector struct {
	Name, Client, Issuer, Server, Host, Encoding, Error string
	Credentials, CA                                     []string
	Directory                                           bool
}

var trustCases = []Case{
	{Name: "cluster/a client accepts only the servers that the test vectors allow", Once: true, Run: func(c *C) {
		var vectors serverVectors
		text, err := os.ReadFile(filepath.Join(Root(), "sdk/testdata/servers.json"))
		c.Must(err)
		c.Must(json.Unmarshal(text, &vectors))
		c.Check(len(vectors.Cases) > 0, "there are no test vectors")

		cas := map[string]*tls.Certificate{}
		for _, a := range vectors.Authorities {
			template := &x509.Certificate{Subject: pkix.Name{CommonName: a.Name}, IsCA: true, KeyUsage: x509.KeyUsageCertSign}
			cas[a.Name] = issue(c, template, a.URI, cas[a.Issuer])
		}
		Concurrently(len(vectors.Cases), func(i int) { checkServer(c, vectors.Cases[i], cas) })
	}},
}

func checkServer(c *C, v serverVector, cas map[string]*tls.Certificate) {
	template := &x509.Certificate{Subject: pkix.Name{CommonName: "server"}, IPAddresses: []net.IP{net.ParseIP(cmp.Or(v.Host, "127.0.0.1"))}}
	var reached atomic.Bool
	server := c.ListenTLS(func(request *Message) *Message {
		reached.Store(true)
		request.Header.Del("Authorization")
		return c.ToNode(request)
	}, &tls.Config{Certificates: []tls.Certificate{*issue(c, template, v.Server, cas[v.Issuer])}})

	dir := c.TempDir()
	write := func(name string, content []byte, authorities []string) string {
		for _, name := range authorities {
			content = append(content, certificatePEM(cas[name])...)
		}
		file := filepath.Join(dir, name)
		c.Must(os.WriteFile(file, savedIn(v.Encoding, content), 0o600))
		return file
	}
	client := Client{Nodes: []string{server.URL}}
	if v.Client == "" {
		client.Token = "token"
	} else {
		own := issue(c, &x509.Certificate{Subject: pkix.Name{CommonName: "client"}}, v.Client, cas[v.Credentials[0]])
		key, err := x509.MarshalPKCS8PrivateKey(own.PrivateKey)
		c.Must(err)
		keyPEM := pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: key})
		client.Credentials = write("client.pem", append(certificatePEM(own), keyPEM...), v.Credentials)
		if v.Directory {
			write("tls.crt", certificatePEM(own), nil)
			write("tls.key", keyPEM, nil)
			write("ca.crt", nil, v.Credentials)
			client.Credentials = dir
		}
	}
	if v.CA != nil {
		client.CA = write("ca.pem", nil, v.CA)
	}

	// An empty transaction checks the connection. On a busy machine, its deadline can pass during the handshake.
	c.Eventually("the client has judged "+v.Name, func() bool {
		r := c.Script(Transaction().With("client", client).With("deadline", time.Second))
		return reached.Load() || v.Error != "" && strings.Contains(strings.ReplaceAll(r.Error.Message, server.URL, ""), v.Error)
	})
	c.Check(reached.Load() == (v.Error == ""), "the client has trusted %s", v.Name)
}

// savedIn returns text as an editor on Windows saves it, unless encoding is empty.
func savedIn(encoding string, text []byte) []byte {
	marked := "\ufeff" + strings.ReplaceAll(string(text), "\n", "\r\n")
	switch encoding {
	case "UTF-8":
		return []byte(marked)
	case "UTF-16LE":
		text, _ = binary.Append(nil, binary.LittleEndian, utf16.Encode([]rune(marked)))
	case "UTF-16BE":
		text, _ = binary.Append(nil, binary.BigEndian, utf16.Encode([]rune(marked)))
	}
	return text
}

// issue signs a certificate with a new key. It is a root if issuer is nil. Its chain leaves out the root.
func issue(c *C, template *x509.Certificate, uri string, issuer *tls.Certificate) *tls.Certificate {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	c.Must(err)
	template.NotBefore = time.Now().Add(-time.Hour)
	template.NotAfter = time.Now().Add(time.Hour)
	template.BasicConstraintsValid = true
	if uri != "" {
		parsed, err := url.Parse(uri)
		c.Must(err)
		template.URIs = []*url.URL{parsed}
	}

	signer := cmp.Or(issuer, &tls.Certificate{Leaf: template, PrivateKey: key})
	der, err := x509.CreateCertificate(rand.Reader, template, signer.Leaf, key.Public(), signer.PrivateKey)
	c.Must(err)
	issued := &tls.Certificate{PrivateKey: key}
	issued.Leaf, err = x509.ParseCertificate(der)
	c.Must(err)
	if issuer != nil {
		issued.Certificate = append([][]byte{der}, issuer.Certificate...)
	}
	return issued
}

func certificatePEM(certificate *tls.Certificate) []byte {
	return pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: certificate.Leaf.Raw})
}
