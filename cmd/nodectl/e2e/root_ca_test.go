package e2e

import (
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/dev/testtier"
)

// caSession follows docs/tasks/root-ca.md. Alice signs, and Bob and Carol approve.
type caSession struct {
	*deployment
	page     *page
	approved string // the last ceremony that was approved
}

// The guide runs as pasted, once with a new root and once with one that openssl has made.
func TestRootCA(t *testing.T) {
	testtier.Long(t)
	testtier.Programs(t, "openssl")
	t.Parallel()
	for _, imported := range []bool{false, true} {
		t.Run(map[bool]string{false: "created", true: "imported"}[imported], func(t *testing.T) {
			t.Parallel()
			s := &caSession{deployment: deploy(t), page: readPage(t, "tasks/root-ca.md")}
			alice, guide := s.at("alice"), s.page
			alice.carry(s.at("carol"), "cluster.json")
			s.at("carol").run(renamed(s.guide.find("export NODECTL_CLUSTER"), "alice", "carol"))
			s.narrow = true

			alice.start(guide.next("key rule set")).approvedBy(s.at("bob"), "nodectl approve ID")
			s.approved = s.ceremony

			create, importCA := guide.next("key create ca/root"), guide.find("key import-ca")
			r := &repair{deployment: s.deployment}
			if imported {
				alice.run("openssl req -x509 -newkey rsa:2048 -noenc -keyout root.key " +
					"-subj /CN=Old -days 3650 -out root.crt\n" +
					`printf 'R\t400101000000Z\t200101000000Z,superseded\t1001\tunknown\t/CN=gone\n' > index.txt`)
				r.says(s.sign(importCA, "0x1001", "superseded"), "/CN=gone", "revoking works: root.crl has 1 revocation")
				guide.skipOutput("root-ca-review")
				s.issue()
			} else {
				r.says(s.sign(create, `CA certificate for O="Example", CN="Example Root"`), "certificate stored with ca/root@1")
				review, check := s.issue()
				guide.shows("root-ca-review", review)
				r.says(check, "issuing.crt: OK")
			}
			s.revoke()
			s.renewAndRollOver()
			guide.end()
		})
	}
}

// approveAll has Bob approve each ceremony that the job opens, and checks that he sees these words. It returns his
// output. Alice approves at the prompt of her own command.
func (s *caSession) approveAll(j *job, words ...string) (seen string) {
	s.t.Helper()
	opened := func() bool { return s.ceremony != s.approved }
	for j.until(opened); opened(); j.until(opened) {
		s.approved = s.ceremony
		command := "nodectl approve " + s.approved
		seen += s.at("bob").run(command)
	}
	for _, want := range words {
		if !strings.Contains(strings.Join(strings.Fields(seen), " "), want) {
			s.t.Errorf("Bob does not see %q:\n%s", want, seen)
		}
	}
	return seen
}

// sign runs Alice's commands, has them approved, and returns their output.
func (s *caSession) sign(commands string, words ...string) string {
	s.t.Helper()
	j := s.at("alice").start(commands)
	s.approveAll(j, words...)
	return j.wait()
}

// issue certifies the issuing CA, and resumes from a draft to do so. It returns Bob's review and the page's check.
func (s *caSession) issue() (review, check string) {
	alice := s.at("alice")
	alice.run(s.page.next("key csr"))
	command := s.page.next("--csr issuing.csr")
	request := alice.start(strings.TrimSpace(command) + " --no-wait\ntest ! -e issuing.crt")
	expectWords(s.t, request.wait(), "nothing has changed yet")
	review = s.approveAll(request, "example.org")
	s.at("carol").run("nodectl approve " + s.approved)
	alice.run(command + "\ntest ! -e issuing.crt.pending")
	return review, alice.run(s.page.next("certificate set"))
}

const opensslRequest = "openssl req -newkey ec -pkeyopt group:P-256 -noenc "

// revoke revokes a certificate, and checks that the next CRL still lists it.
func (s *caSession) revoke() {
	alice := s.at("alice")
	revoke := s.page.next("--revoke")
	const check = "openssl verify -CAfile root.crt -CRLfile root.crl -crl_check_all stolen.crt"
	alice.run(opensslRequest + "-keyout stolen.key -subj /CN=stolen.example.org -out stolen.csr")
	s.sign("nodectl key certificate sign ca/root@1 --csr stolen.csr --valid-for 1d --out stolen.crt --wait")
	alice.run(check)
	s.sign(revoke, "key compromise")
	alice.run("rm root.crl")
	withoutRevocation := strings.NewReplacer("--revoke stolen.example.org", "", "--revoke-reason keyCompromise", "")
	s.sign(withoutRevocation.Replace(revoke), "key compromise")
	if verdict, _ := alice.start(check).result(); !strings.Contains(verdict, "certificate revoked") {
		s.t.Errorf("openssl does not report the revocation:\n%s", verdict)
	}
}

// renewAndRollOver renews both certificates, replaces the root's key, and cross-signs another CA.
func (s *caSession) renewAndRollOver() {
	alice := s.at("alice")
	s.sign(s.page.next("--renew"), "(7300 days)", "Example Issuing CA", "example.org")
	alice.run("nodectl key certificate show ca/root@1 | cmp - root-renewed.crt")
	s.sign(s.page.next("rollover"), "rotate key ca/root", "ca/root@1", "ca/root@2", "key compromise")
	alice.run(opensslRequest + "-x509 -keyout partner.key -subj /CN=Partner -days 3650 -out partner.crt")
	s.sign(s.page.next("--cross"), `CA certificate for CN="Partner"`, "example.net")
	const verify = "openssl verify -crl_check_all -CRLfile root.crl -CRLfile root-2.crl "
	alice.run(verify + "-trusted next/new.crt -untrusted next/old-with-new.crt issuing.crt issuing-renewed.crt")
	alice.run(verify + "-trusted root.crt -untrusted next/new-with-old.crt partner-cross.crt")
}
