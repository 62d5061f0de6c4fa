package e2e

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/testtier"
)

// CAs that other programs have made go through their whole life. After each step, openssl and certtool
// accept every good certificate issued so far, and refuse every revoked one because it is revoked.
func TestLifeOfACA(t *testing.T) {
	testtier.Programs(t, "bash", "openssl", "certtool")
	testtier.Files(t, easyRSA)
	t.Parallel()
	dev := proctest.StartDev(t, realBinary(t), t.TempDir(), "--nodes", "1")
	for i, origin := range caOrigins {
		t.Run(origin.name, func(t *testing.T) {
			if i > 0 {
				testtier.Slowest(t)
			}
			path := "PATH=" + filepath.Dir(dev.Program) + ":" + os.Getenv("PATH")
			l := &caLife{t: t, dir: t.TempDir(), revoked: map[string]bool{}}
			l.env = append(dev.Env(), path, "HOME="+l.dir, "keys="+origin.name)
			l.live(origin)
		})
	}
}

func (l *caLife) live(origin caOrigin) {
	root, issuing := caFile{"root", "root@1", "root@1"}, caFile{"issuing", "issuing", "root@1"}
	l.issued = []caFile{issuing}
	for _, ca := range []caFile{root, issuing} {
		l.issued = append(l.issued, caFile{ca.name + "-good", "", ca.key}, caFile{ca.name + "-bad", "", ca.key})
		l.revoked[ca.name+"-bad"] = true
	}
	l.run(origin.script)
	l.judge("before the move", root, issuing)

	l.run(`rm root.crl issuing.crl
		nodectl key import-ca $keys/root root.key --certificate root.crt \
			--revocations root.revoked --valid-for 30d --out root.crl
		nodectl key import-ca $keys/issuing issuing.key --certificate issuing.crt --certificate root.crt \
			--revocations issuing.revoked --valid-for 30d --out issuing.crl
		rm root.key issuing.key; request leaf`)
	l.judge("move in", root, issuing)

	l.issue("root@1", "direct", "direct-stolen")
	l.issue("issuing", "server", "server-stolen")
	l.judge("issue", root, issuing)

	l.revoke("root@1", "root.crl", "direct-stolen")
	l.revoke("issuing", "issuing.crl", "server-stolen")
	l.judge("revoke", root, issuing)

	renewedRoot := caFile{"root-renewed", "root@1", "root@1"}
	l.run("sign root@1 --renew root.crt --valid-for 7300d --out root-renewed.crt")
	l.judge("renew the root", renewedRoot, issuing)

	renewed := caFile{"issuing-renewed", "issuing", "root@1"}
	l.run(`sign root@1 --renew issuing.crt --valid-for 2000d --out issuing-renewed.crt
		nodectl key certificate set $keys/issuing issuing-renewed.crt root-renewed.crt`)
	l.issued = append(l.issued, renewed)
	l.issue("issuing", "after-renewal")
	l.revoke("issuing", "issuing.crl", "server")
	l.revoke("root@1", "root.crl", "direct")
	l.judge("renew the issuing CA", renewedRoot, renewed)
	l.judge("renew, for a verifier with the former certificates", root, issuing)

	newRoot := caFile{"next/new", "root@2", "root@2"}
	forward, back := caFile{"next/new-with-old", "root@2", "root@1"}, caFile{"next/old-with-new", "root@1", "root@2"}
	l.run("nodectl key certificate rollover $keys/root@1 --valid-for 7300d --dir next " + origin.rolloverFlags)
	l.run("sign root@2 --crl --valid-for 30d --out root2.crl --no-revocations") // the key is imported
	l.issue("root@2", "after-rollover", "after-rollover-stolen")
	l.revoke("root@2", "root2.crl", "after-rollover-stolen")
	l.judge("roll over", newRoot, back, renewed)
	l.judge("roll over, for a verifier with the first root", root, forward, issuing)

	partner := caFile{"partner", "partner", "partner"}
	l.run(`nodectl key create $keys/partner --type ecdsa-p256
		sign partner --self --ca --subject CN=partner --valid-for 7300d --out partner.crt
		sign partner --crl --valid-for 30d --out partner.crl
		sign partner --cross next/new.crt --valid-for 1000d --out cross-new.crt`)
	l.judge("cross-sign the new root", partner, caFile{"cross-new", "root@2", "partner"}, back, renewed)
	said := l.run("sign partner --cross root.crt --valid-for 1000d --out cross-old.crt")
	if !origin.namesSerial {
		l.judge("cross-sign the first root", partner, caFile{"cross-old", "root@1", "partner"}, forward, renewed)
	} else if !strings.Contains(said, "warning: the serial number is new") {
		l.t.Errorf("no warning that the old certificates do not verify through it:\n%s", said)
	}

	publish := `sign issuing --crl --from issuing.crl --valid-for 60d --out issuing.crl
		sign root@2 --crl --valid-for 60d --out root2.crl
		sign root@1 --crl --valid-for 60d --out root.crl`
	l.run(publish)
	l.judge("publish", newRoot, back, renewed)
	l.judge("publish, for a verifier with the renewed root", renewedRoot, forward, renewed)
	list := l.run("openssl crl -in issuing.crl -noout -text")
	if strings.Count(list, "Key Compromise") != 2 ||
		strings.Contains(list, "Superseded") != strings.Contains(origin.script, "superseded") {
		l.t.Errorf("the last CRL lacks a reason:\n%s", list)
	}

	l.revoke("root@1", "root.crl", "issuing", "issuing-renewed")
	l.run(publish)
	l.judge("revoke the issuing CA", newRoot, back, renewed)
}

// caLife is the folder of a CA, and what verifiers should say of the certificates in it.
type caLife struct {
	t       *testing.T
	dir     string
	env     []string
	issued  []caFile
	revoked map[string]bool // by name
}

// caFile is the certificate in NAME.crt. key is the key that it certifies, if that is a CA's, and by has signed it.
type caFile struct{ name, key, by string }

const caFunctions = `set -efux; umask 077
sign() { nodectl key certificate sign "$keys/$1" "${@:2}"; }
request() { openssl req -new -newkey ec -pkeyopt group:P-256 -noenc -keyout $1.key -subj /CN=$1 -out $1.csr; }
`

func (l *caLife) command(program string, args ...string) (string, error) {
	c := exec.CommandContext(l.t.Context(), program, args...)
	c.Dir, c.Env = l.dir, l.env
	said, err := c.CombinedOutput()
	return string(said), err
}

// run runs a script that must succeed, and returns its output.
func (l *caLife) run(script string) string {
	l.t.Helper()
	said, err := l.command("bash", "-c", caFunctions+script)
	if err != nil {
		l.t.Fatalf("%v\n%s", err, said)
	}
	return said
}

func (l *caLife) issue(by string, names ...string) {
	l.t.Helper()
	for _, name := range names {
		l.run(fmt.Sprintf("sign %s --csr leaf.csr --dns %s.example --for server --valid-for 90d --out %[2]s.crt",
			by, name))
		l.issued = append(l.issued, caFile{name: name, by: by})
	}
}

func (l *caLife) revoke(by, crl string, names ...string) {
	l.t.Helper()
	command := fmt.Sprintf("rm %[2]s; sign %[1]s --crl --out %[2]s --valid-for 30d --revoke-reason keyCompromise", by, crl)
	for _, name := range names {
		command += " --revoke " + name + ".crt"
		l.revoked[name] = true
	}
	l.run(command)
}

// bundle writes the files that match the patterns into one.
func (l *caLife) bundle(name string, patterns ...string) string {
	l.t.Helper()
	var all []byte
	for _, pattern := range patterns {
		files, _ := filepath.Glob(filepath.Join(l.dir, pattern))
		if len(files) == 0 {
			l.t.Fatalf("there is no %s", pattern)
		}
		for _, file := range files {
			content, err := os.ReadFile(file)
			if err != nil {
				l.t.Fatal(err)
			}
			all = append(all, content...)
		}
	}
	if err := os.WriteFile(filepath.Join(l.dir, name), all, 0o600); err != nil {
		l.t.Fatal(err)
	}
	return name
}

var opensslError = regexp.MustCompile(`(?m)^error \d+ at \d+ depth lookup: (.*)$`)

// judge verifies every certificate issued so far with all CRLs, one trusted root, and these intermediates.
func (l *caLife) judge(step string, root caFile, intermediates ...caFile) {
	l.t.Helper()
	trusted, crls := root.name+".crt", l.bundle("crls.pem", "*.crl")
	for _, c := range l.issued {
		files, revoked := []string{c.name + ".crt"}, l.revoked[c.name]
		for c.by != root.key {
			c = intermediates[slices.IndexFunc(intermediates, func(ca caFile) bool { return ca.key == c.by })]
			files, revoked = append(files, c.name+".crt"), revoked || l.revoked[c.name]
		}
		chain := l.bundle("chain.pem", files...)

		said, err := l.command("openssl", "verify", "-crl_check_all", "-CRLfile", crls,
			"-trusted", trusted, "-untrusted", chain, files[0])
		found := opensslError.FindAllStringSubmatch(said, -1)
		otherError := slices.ContainsFunc(found, func(m []string) bool { return m[1] != "certificate revoked" })
		if (err != nil) != revoked || (found != nil) != revoked || otherError {
			l.t.Errorf("%s: %s (revoked: %v): openssl says %v\n%s", step, files, revoked, err, said)
		}

		want := "Verified. The certificate is trusted."
		if revoked {
			want = "Not verified. The certificate is NOT trusted. The certificate chain is revoked."
		}
		said, err = l.command("certtool", "--verify", "--load-crl", crls,
			"--load-ca-certificate", trusted, "--infile", chain)
		_, verdict, _ := strings.Cut(said, "Chain verification output:")
		if (err != nil) != revoked || strings.TrimSpace(verdict) != want {
			l.t.Errorf("%s: %s (revoked: %v): certtool says %v\n%s", step, files, revoked, err, said)
		}
	}
	if l.t.Failed() {
		l.t.FailNow()
	}
}
