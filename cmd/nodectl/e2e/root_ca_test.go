package e2e

import (
	"regexp"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/internal/dev/testtier"
)

// The guide runs as pasted, once with a new root and once with one that openssl has made.
func TestRootCA(t *testing.T) {
	testtier.Programs(t, "openssl")
	t.Parallel()
	for _, imported := range []bool{false, true} {
		t.Run(map[bool]string{false: "created", true: "imported"}[imported], func(t *testing.T) {
			t.Parallel()
			s, guide := newSite(t), readPage(t, "tasks/root-ca.md")
			alice, bob := s.at("alice"), s.at("bob")
			dev := s.at("dev").start("nodectl dev --nodes 1 --dir /tmp/tutorial").await(regexp.MustCompile(`(?m)^ready$`))
			defer func() { dev.interrupt().result() }()
			for _, p := range []*place{alice, bob} {
				p.run(". /tmp/tutorial/env\nnodectl operator new --out " + p.name + ".pem\nnodectl operator add " + p.name + ".pem.pub --wait\n" +
					"cp $NODECTL_CLUSTER cluster.json\nexport NODECTL_KEY=$PWD/" + p.name + ".pem NODECTL_CLUSTER=$PWD/cluster.json")
			}
			alice.run("nodectl operator policy --approvals 2 --wait")
			rule, approve := guide.next("key rule set"), guide.next("approve ID")
			alice.start(rule).approvedBy(bob, approve)
			approved := s.ceremony
			// approveAll approves each ceremony that the job opens, and checks that Bob sees these words.
			approveAll := func(j *job, words ...string) *job {
				t.Helper()
				var seen string
				asks := func() bool { return s.ceremony != approved }
				for j.until(asks); asks(); j.until(asks) {
					approved = s.ceremony
					command := renamed(approve, "ID", approved)
					shown := bob.run(command)
					if seen += shown; strings.Contains(shown, "asks to sign") { // who opens an import has approved it
						bob.run("NODECTL_KEY=" + alice.path("alice.pem") + " " + command)
					}
				}
				for _, want := range words {
					if !strings.Contains(seen, want) {
						t.Errorf("Bob does not see %q:\n%s", want, seen)
					}
				}
				return j
			}
			signs := func(commands string, words ...string) {
				t.Helper()
				approveAll(alice.start(commands), words...).wait()
			}
			const request = "openssl req -newkey ec -pkeyopt group:P-256 -noenc "
			create, moveIn := guide.next("key create ca/root"), guide.next("key import-ca")
			if imported {
				alice.run("openssl req -x509 -newkey rsa:2048 -noenc -keyout root.key " +
					"-subj /CN=Old -days 3650 -out root.crt\n" +
					`printf 'R\t400101000000Z\t200101000000Z,superseded\t1001\tunknown\t/CN=gone\n' > index.txt`)
				signs(moveIn, "0x1001", "superseded")
			} else {
				signs(create, `CA certificate for O="Example", CN="Example Root"`)
			}

			alice.run(guide.next("key csr"))
			issue := guide.next("--csr issuing.csr")
			if _, err := approveAll(alice.start(strings.Replace(issue, " --wait", "", 1)), "example.org").result(); err == nil {
				t.Error("the root signs without approvals")
			}
			alice.run(issue + "\ntest ! -e issuing.crt.pending")
			alice.run(guide.next("certificate set"))

			alice.run(request + "-keyout stolen.key -subj /CN=Stolen -out stolen.csr")
			signs("nodectl key certificate sign ca/root@1 --csr stolen.csr --valid-for 1d --out stolen.crt --wait")
			revoke, check := guide.next("--revoke"), guide.next("openssl verify")
			alice.run(check)
			signs(revoke, "key compromise")
			const withoutFormer = "nodectl key certificate sign ca/root@1 --crl --valid-for 1d --out root.crl"
			said, _ := alice.start(withoutFormer).result()
			if !strings.Contains(said, "--from") {
				t.Errorf("a list that lacks a revocation:\n%s", said)
			}
			signs(guide.next("--crl --from"), "key compromise")
			if said, _ := alice.start(check).result(); !strings.Contains(said, "certificate revoked") {
				t.Errorf("openssl says:\n%s", said)
			}

			signs(guide.next("--renew"), "(7300 days)", "Example Issuing CA", "example.org")
			alice.run("nodectl key certificate show ca/root@1 | cmp - root-renewed.crt")
			signs(guide.next("rollover"), "ca/root@1", "ca/root@2", "key compromise")
			alice.run(request + "-x509 -keyout partner.key -subj /CN=Partner -days 3650 -out partner.crt")
			signs(guide.next("--cross"), `CA certificate for CN="Partner"`, "example.net")
			const verify = "openssl verify -crl_check_all -CRLfile root.crl -CRLfile root-2.crl "
			alice.run(verify + "-trusted next/new.crt -untrusted next/old-with-new.crt issuing.crt issuing-renewed.crt")
			alice.run(verify + "-trusted root.crt -untrusted next/new-with-old.crt partner-cross.crt")
			guide.end()
		})
	}
}
