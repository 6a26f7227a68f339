package doctor

import (
	"cmp"
	"crypto/x509"
	"maps"
	"net"
	"path/filepath"
	"slices"
	"time"

	"github.com/concordat-tx/concordat/internal/shell"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// examineCredentials checks the credentials of this command. Servers report theirs by alerts.
func examineCredentials(creds *auth.Credentials) Finding {
	if creds == nil {
		return Finding{"cluster", Advice, "TLS", auth.InsecureWarning, "create credentials with 'concordat init', and restart all processes without --insecure"}
	}
	if err := creds.Problem(); err != nil {
		return Finding{"cluster", Advice, "credentials", err.Error(), auth.Remedy}
	}
	return Finding{"cluster", Fine, "credentials", creds.Path() + " is valid until " + creds.Expires().Format(time.DateOnly), ""}
}

// examineHosts checks each node's certificate against its advertised HTTP address. The libraries verify host names. The
// nodes and this command verify only identities, so no other check would fail.
func examineHosts(answers []*pb.StatisticsResponse) (list []Finding) {
	for _, answer := range answers {
		node := answer.GetStatus().GetNode()
		members := answer.GetStatus().GetNodes()
		self := slices.IndexFunc(members, func(n *pb.NodeInfo) bool { return n.GetId() == node })
		certificate, err := x509.ParseCertificate(answer.GetCertificate())
		if self < 0 || err != nil { // it has not joined yet, or does not show a certificate
			continue
		}

		switch host, _, _ := net.SplitHostPort(members[self].GetHttpAddress()); {
		case host == "", net.ParseIP(host).IsUnspecified():
		case certificate.VerifyHostname(host) == nil:
			list = append(list, Finding{"node/" + node, Fine, "certificate", "is valid for " + host, ""})
		default:
			list = append(list, Finding{"node/" + node, Broken, "certificate", "is not valid for " + host + ", so applications cannot connect to the node's HTTP address",
				"install a certificate for that host, from your own CA or from '" + auth.Node.Named(node).IssueCommand("--hosts", shell.Quote(host)) +
					"'; if applications use another address, set --http-advertise to it"})
		}
	}
	return list
}

// examineTrust names the processes that are behind this command's credentials in a CA rotation.
func examineTrust(answers []*pb.StatisticsResponse, creds *auth.Credentials) (list []Finding) {
	if creds == nil {
		return nil
	}
	var trusts []*pb.Trust
	for _, answer := range answers {
		trusts = append(trusts, answer.GetTrusts()...)
	}
	behind := map[string]string{}
	known := map[string]bool{}
	for _, t := range trusts {
		id := t.GetIdentity()
		behind[id] = cmp.Or(behind[id], creds.Lag(auth.Trust{CAs: t.GetCas(), Issuer: t.GetIssuer()}))
		known[id] = known[id] || len(t.GetCas()) > 0
	}
	if creds.Rotating() {
		// The CA's directory has the identities that are not connected, including those without a file.
		dir := auth.Directory(filepath.Dir(creds.Path()))
		issued, _ := dir.Missing()
		files, _ := dir.List()
		for _, file := range files {
			issued = append(issued, file.Self().Identity)
		}
		for _, id := range issued {
			behind[id.String()] += ""
		}
	}
	for _, id := range slices.Sorted(maps.Keys(behind)) {
		if behind[id] != "" {
			list = append(list, Finding{id, Advice, "CA", behind[id], "install its current credentials before the next step of the CA's replacement"})
		} else if creds.Rotating() && !known[id] {
			list = append(list, Finding{id, Advice, "CA", "was not checked: it is not connected, or does not say which CAs it trusts",
				"make sure that it has its current credentials before the next step of 'concordat cert rotate-ca'"})
		}
	}
	return list
}
