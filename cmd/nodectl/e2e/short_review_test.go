package e2e

import (
	"regexp"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/dev/testtier"
)

func TestEverydayReviewsHaveAtMost15Lines(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	s := newSite(t)
	dev := s.at("dev").start("nodectl dev --nodes 1 --dir /tmp/tutorial").await(regexp.MustCompile(`(?m)^ready$`))
	defer func() { dev.interrupt().result() }()
	s.narrow = true
	alice := s.at("alice")
	alice.run(`. /tmp/tutorial/env
nodectl key rule set release --approvals 1
nodectl key create release --type ecdsa-p256
nodectl client new --out ci.pem
nodectl client add --name ci --public ci.pem.pub --prefix release --verbs sign,list
head -c 5000 /dev/zero > binary; seq 100 > text; echo unseen > unseen; echo wide > wide`)

	// review returns what nodectl approve shows for a request, including the prompt.
	review := func(request, flags string) string {
		t.Helper()
		alice.run(request + " --reason 'version 1.4' --no-wait > id")
		shown, _, found := strings.Cut(alice.run("nodectl approve $(cat id) "+flags), "type yes")
		if !found {
			t.Fatalf("there is no prompt in\n%s", shown)
		}
		return shown
	}
	expectShort := func(shown, words string) {
		t.Helper()
		lines := 1 // the prompt's last line
		for line := range strings.Lines(shown) {
			lines += max(1, (len(strings.TrimRight(line, "\r\n"))+pageColumns-1)/pageColumns)
		}
		if lines > 15 || strings.Contains(shown, "NOT UNDERSTOOD") {
			t.Errorf("the review has %d lines, or a needless warning:\n%s", lines, shown)
		}
		expectWords(t, shown, words)
	}

	const sign = "nodectl --key ci.pem key sign release --out sig --in "
	const signature = `ci asks to sign with release@1: version 1.4 requested by client ci \(according to .*\), [0-9a-f]{64} ` +
		`scheme ecdsa sha256 approvals 0 of 1 .* expires .* sha256 digest [0-9a-f]{64} `
	expectShort(review(sign+"binary", "--file binary"), signature+"binary matches the request")
	expectShort(review(sign+"text", "--file text"), signature+"text matches the request")
	expectShort(review(sign+"unseen", ""), signature+"note: pass --file")
	expectWords(t, review(sign+"wide", "-o wide"), "opened by node-1 .* its fingerprint [0-9a-f]{64}")
	// Without a file of their own, the approver is warned of data that cannot be decoded.
	alice.run("head -c 100 /dev/zero > attached")
	expectWords(t, review(sign+"attached --attach all", ""), "NOT UNDERSTOOD.* --save FILE")

	alice.run(`nodectl person new bob --no-passphrase
nodectl operator add bob.person --approvals 1
nodectl operator policy --dual-control`)
	expectWords(t, alice.run("nodectl operator policy"), "approvals 1 of 2 operators .* dual control yes, but one operator's")
	expectWords(t, alice.run("nodectl --key ci.pem operator policy"), "^ ?copies 1 ")
	alice.run("nodectl operator policy --approvals 2")
	const token = "nodectl client add --name web --token --out web.token --valid-for 90d --prefix transit/ --verbs sign"
	expectShort(review(token, "--key bob.pem"), "asks to add client web: version 1.4 requested by operator .* "+
		"fingerprint [0-9a-f]{64} role user prefixes transit/ verbs sign limits none expires 90 days .* auth a token: .* 1 of 2")
}
