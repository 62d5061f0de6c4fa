package e2e

import (
	"bytes"
	"context"
	"crypto/tls"
	"errors"
	"maps"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/testtier"
)

// shellIn returns a function that runs commands in dir, and returns what they print.
func shellIn(t *testing.T, dir string) func(commands string) string {
	return func(commands string) string {
		t.Helper()
		var stderr bytes.Buffer
		sh := exec.Command("sh", "-ec", commands)
		sh.Dir, sh.Stderr = dir, &stderr
		out, err := sh.Output()
		if err != nil {
			t.Fatalf("%s: %v\n%s", commands, err, &stderr)
		}
		return string(out)
	}
}

func TestLongChainBehindNginx(t *testing.T) {
	testtier.Programs(t, "nginx", "openssl")
	t.Parallel()
	dir := t.TempDir()
	root := shellIn(t, dir)(`
issue() { name=$1; shift; openssl req -x509 -newkey ec -pkeyopt group:P-256 -noenc -subj /CN=$name -keyout $name.key -out $name.crt "$@"; }
issue 0
for i in 1 2 3; do issue $i -CA $((i-1)).crt -CAkey $((i-1)).key; done
issue leaf -CA 3.crt -CAkey 3.key -addext subjectAltName=DNS:keys.example.org,IP:127.0.0.1
cat leaf.key leaf.crt 3.crt 2.crt 1.crt > tls.pem; cat 0.crt`)
	certificate := serverCertificate{filepath.Join(dir, "tls.pem"), root}
	nodes := slices.Repeat([]string{serveTLS(t, certificate, http.HandlerFunc(func(http.ResponseWriter, *http.Request) {}))}, 3)
	address, _ := startBalancer(t, nodes, certificate, map[string]string{"/etc/nginx/nodes-ca.pem": filepath.Join(dir, "0.crt")})
	for _, path := range []string{"transit/sign/k", "transit/keys/k"} {
		must(t, certificate.client(t, address, "").call(t.Context(), http.MethodPost, path, nil, nil))
	}
}

// The manual's renewal first replaces a self-signed certificate, and then one from the manual's CA. Like Vault's Go
// client, the applications read their trusted file only when they start. Restarting the nodes ends all TLS sessions,
// which could hide an untrusted certificate.
func TestRenewalBehindNginx(t *testing.T) {
	testtier.Programs(t, "nginx", "openssl")
	t.Parallel()
	p, certificate, dir := proctest.StartCluster(t, 3), newServerCertificate(t), t.TempDir()
	public := p.CreateKey("transit/signs")
	p.Nodectl(nil, "key", "create", "transit/encrypts", "--type", "aes-256")
	ports, token, sh := openTransitPorts(p, certificate), addToken(p), shellIn(t, dir)
	trusted := filepath.Join(dir, "trusted.pem")
	must(t, os.WriteFile(trusted, []byte(certificate.pem), 0o600))
	nodes := slices.Collect(maps.Values(ports))
	address, accessLog := startBalancer(t, nodes, certificate,
		map[string]string{"/etc/nginx/nodes-ca.pem": trusted, "master_process off;": ""})
	reload := "kill -HUP $(cat " + filepath.Join(filepath.Dir(accessLog), "pid") + ")"

	var applications []transit
	startApplications := func() {
		trust := serverCertificate{pem: sh("cat trusted.pem")}
		applications = []transit{trust.client(t, address, token), trust.client(t, nodes[0], token)}
	}
	useAll := func(applications []transit) {
		t.Helper()
		for _, c := range applications {
			c.http.CloseIdleConnections()
			must(t, useKeys(t.Context(), c, public))
		}
	}
	install := func() {
		sh("cat privkey.pem fullchain.pem > new.pem; mv new.pem " + certificate.file + "; " + reload)
		pair, err := tls.LoadX509KeyPair(certificate.file, certificate.file)
		must(t, err)
		for _, server := range append([]string{address}, nodes...) {
			p.Eventually(server+" presents the new certificate", func(context.Context) error {
				conn, err := tls.Dial("tcp", server, &tls.Config{InsecureSkipVerify: true})
				if err != nil {
					return err
				}
				defer conn.Close()
				if !conn.ConnectionState().PeerCertificates[0].Equal(pair.Leaf) {
					return errors.New("it presents the old one")
				}
				return nil
			})
		}
		useAll(applications)
		for _, n := range p.Nodes {
			n.Stop()
			useAll(applications[:1])
			n.Restart()
			p.AwaitSignature(n, "transit/signs", public)
		}
		useAll(applications)
	}
	issue := strings.ReplaceAll(readPage(t, "getting-started/deploy.md").find("openssl req"), "10.0.0.", "127.0.0.")

	startApplications()
	sh(issue)
	useAll(applications)
	sh("cat tls-ca.pem >> trusted.pem; " + reload)
	startApplications()
	install()

	// An application that is deployed now trusts fullchain.pem, as the manual's other pages show.
	applications = append(applications, serverCertificate{pem: sh("cat fullchain.pem")}.client(t, address, token))
	sh("cp fullchain.pem first.pem; " + issue + "\nopenssl verify -x509_strict -purpose sslserver -CAfile first.pem fullchain.pem")
	install()
}
