package e2e

import (
	"regexp"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/dev/testtier"
)

func TestApproversCompareALongCRL(t *testing.T) {
	testtier.Programs(t, "openssl")
	t.Parallel()
	s := newSite(t)
	dev := s.at("dev").start("nodectl dev --nodes 1 --dir /tmp/tutorial").await(regexp.MustCompile(`(?m)^ready$`))
	defer func() { dev.interrupt().result() }()
	alice := s.at("alice")
	alice.run(`. /tmp/tutorial/env
nodectl person new bob --no-passphrase
nodectl operator add bob.person --wait
nodectl key create ca/root --type ecdsa-p256
nodectl key certificate sign ca/root --self --ca --subject CN=Root --valid-for 9d --out root.crt
nodectl key certificate sign ca/root --crl --valid-for 1d --out root.crl
nodectl key rule set ca/root --approvers bob --approvals 1 --wait
seq 100000 | awk '{ printf "R\t491231000000Z\t200101000000Z,superseded\t7%031X\tunknown\t/CN=x\n", $1 }' >index.txt`)
	const sign = "nodectl key certificate sign ca/root --crl --from index.txt --revoke 0xabc " +
		"--revoke-reason keyCompromise --valid-for 1d --out root.crl"
	if said, err := alice.start(sign + " --no-wait").await(approval).result(); err != nil || !strings.Contains(said, ".unsigned") {
		t.Fatalf("without approvals: %v\n%s", err, said)
	}
	const approve = "NODECTL_KEY=bob.pem nodectl approve ID --yes --file "
	if said, _ := alice.start(approve + "root.crl").result(); !strings.Contains(said, "does not match the request") {
		t.Errorf("with the former CRL:\n%s", said)
	}
	seen := alice.run(approve + "root.crl.pending.unsigned")
	if !regexp.MustCompile(`(?s)100,?001 entries.*0xabc since [^\n]*key compromise`).MatchString(seen) {
		t.Errorf("Bob sees:\n%s", seen)
	}
	alice.run("openssl crl -in root.crl.pending.unsigned -noout\n" + sign + `
test ! -e root.crl.pending.unsigned
openssl crl -in root.crl -noout -CAfile root.crt -text >text 2>&1
grep -q 'verify OK' text
test $(grep -c 'Serial Number' text) = 100001`)
}
