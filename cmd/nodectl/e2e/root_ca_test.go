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
			s, guide := newSite(t), readPage(t, "root-ca.md")
			alice, bob := s.at("alice"), s.at("bob")
			dev := s.at("dev").start("nodectl dev --nodes 1 --dir /tmp/tutorial").await(regexp.MustCompile(`(?m)^ready$`))
			defer func() { dev.interrupt().result() }()
			for _, p := range []*place{alice, bob} {
				p.run(". /tmp/tutorial/env\nnodectl operator new --out " + p.name + ".pem\nnodectl operator add " + p.name + ".pem.pub --wait\n" +
					"cp $NODECTL_CLUSTER cluster.json\nexport NODECTL_KEY=$PWD/" + p.name + ".pem NODECTL_CLUSTER=$PWD/cluster.json")
			}
			alice.run("nodectl operator policy --approvals 2 --wait")
			rule, approve := guide.next("key rule set"), guide.next("ceremony approve")
			approveAsBoth := func(j *job) string {
				j.await(approval)
				seen := bob.run(approve)
				bob.run("NODECTL_KEY=" + alice.path("alice.pem") + " " + approve)
				return seen
			}
			signs := func(commands string) string {
				j := alice.start(commands)
				seen := approveAsBoth(j)
				j.wait()
				return seen
			}
			alice.start(rule).approvedBy(bob, approve)
			create, bring := guide.next("key create ca/root"), guide.next("key import")
			if imported {
				alice.run("openssl req -x509 -newkey rsa:2048 -noenc -keyout old.key -subj /CN=Old -days 3650 -out old.crt\n" +
					"openssl pkcs12 -export -inkey old.key -in old.crt -passout pass: -out root.p12")
				alice.start(bring).approvedBy(bob, approve)
				alice.run("cmp old.crt root.crt")
			} else if seen := signs(create); !strings.Contains(seen, `CA certificate for O="Example", CN="Example Root"`) {
				t.Errorf("Bob sees:\n%s", seen)
			}
			alice.run(guide.next("key csr"))
			issue := guide.next("--csr issuing.csr")
			first := alice.start(issue)
			seen := approveAsBoth(first)
			if _, err := first.result(); err == nil || !strings.Contains(seen, "example.org") {
				t.Errorf("without approvals: %v; Bob sees:\n%s", err, seen)
			}
			alice.run(issue + "\ntest ! -e issuing.crt.pending")
			alice.run(guide.next("openssl verify"))
			signs(guide.next("--crl --valid-for"))
			check := guide.find("-crl_check")
			alice.run(check)
			signs(guide.next("--revoke"))
			said, _ := alice.start("nodectl key certificate sign ca/root@1 --crl --valid-for 1d --out root.crl").result()
			if !strings.Contains(said, "--from") {
				t.Errorf("a list that lacks a revocation:\n%s", said)
			}
			signs("nodectl key certificate sign ca/root@1 --crl --from root.crl --valid-for 1d --out root.crl --wait")
			if said, _ := alice.start(check).result(); !strings.Contains(said, "certificate revoked") {
				t.Errorf("openssl says:\n%s", said)
			}
			guide.end()
		})
	}
}
