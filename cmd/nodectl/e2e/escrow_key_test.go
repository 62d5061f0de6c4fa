package e2e

import (
	"io"
	"regexp"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/dev/testtier"
)

// Alice encrypts her escrow key, and Bob at first does not. Both keep their operator key in another directory.
func TestEscrowKeyWithAPassphrase(t *testing.T) {
	testtier.Slowest(t)
	t.Parallel()
	testtier.Programs(t, "age", "age-keygen")
	d := newSite(t).withPeople()
	alice, bob := d.at("alice"), d.at("bob")
	expect := func(output, text string, want int) {
		t.Helper()
		if got := strings.Count(output, text); got != want {
			t.Errorf("%q appears %d times, want %d:\n%s", text, got, want, output)
		}
	}
	const prompt, warning = "passphrase: ", ".key is not encrypted"

	// Two new keys need one passphrase and its confirmation. An existing operator key supplies its passphrase.
	output := d.at("dave").run("nodectl person new dave")
	expect(output, prompt, 1)
	expect(output, "passphrase again: ", 1)
	output = alice.run("rm alice.key alice.person; nodectl person new alice")
	expect(output, prompt, 1)
	expect(output, "passphrase again: ", 0)
	written := writtenEscrowKey.FindString(output)
	alice.run(`age -d -o plain alice.key; grep -F "$(age-keygen -y plain)" alice.person; rm plain`)
	alice.carry(bob, "alice.person")

	for _, name := range []string{"a", "b", "c"} {
		alice.carry(d.at(name), "*.person")
	}
	d.each(d.guide.next("node setup"), "a", "b", "c")
	d.each("mkdir keys; mv alice.pem keys", "alice", "bob")
	setUp := d.guide.next("cluster setup")
	hers := alice.start(renamed(setUp, "alice.pem", "keys/alice.pem"))
	his := bob.start(renamed(setUp, "alice.pem", "keys/bob.pem"))
	for _, output := range []string{hers.wait(), his.wait()} {
		expect(output, prompt, 1)
		expect(output, "checked with your escrow key", 1)
	}
	d.shortenEscrowNames("alice", "bob")
	expect(hers.output, warning, 0)
	expect(his.output, "warning: bob"+warning, 1)

	if output, err := alice.start(`echo wrong > wrong.txt; chmod 600 wrong.txt
nodectl dkek check alice.escrow --identity alice.key --passphrase-file wrong.txt`).result(); err == nil {
		t.Errorf("the share opens with a wrong passphrase:\n%s", output)
	} else {
		expect(output, "the passphrase is wrong", 1)
	}

	// Alice has forgotten her passphrase, and types what she wrote down.
	typing := alice.start(readPage(t, "tasks/escrow.md").find("--identity -")).await(regexp.MustCompile("Ctrl-D"))
	io.WriteString(typing.keyboard, strings.ToLower(written)+"\x04")
	expect(typing.wait(), "good: it matches", 1)
	expect(typing.output, prompt, 0)

	// A key that was not found is not reported as the wrong key.
	const send = "nodectl --key keys/bob.pem cluster change --escrow bob.escrow --send-share"
	bob.carry(d.at("carol"), "bob.escrow")
	output, _ = d.at("carol").start(send).result()
	expect(output, "your escrow key was not found", 1)

	expect(bob.run("nodectl person new bob"), "encrypted bob.key", 1)
	output = bob.run("nodectl dkek check bob.escrow --identity bob.key")
	expect(output, prompt, 1)
	expect(output, warning, 0)

	// Sending a share reads the escrow key for the review, and again for the ceremony.
	r := &repair{deployment: d}
	for _, name := range []string{"b", "c"} {
		d.at(name).run("systemctl stop keycustodian; rm /var/lib/keycustodian/shares/*; systemctl start keycustodian")
		r.awaitMember(name)
	}
	d.at("a").repeat("nodectl --addr unix:/run/keycustodian/socket cluster diagnose", "--send-share")
	const nodectl = "nodectl --cluster cluster.json --key "
	hers = alice.start(nodectl + "keys/alice.pem cluster change --escrow . --send-share").await(approval)
	his = bob.start(nodectl + "keys/bob.pem approve ID --send-share")
	for _, output := range []string{hers.wait(), his.wait()} {
		expect(output, prompt, 1)
		expect(output, "sent your share", 1)
	}
}

// Bob stores his escrow key and his escrow file away, in different places.
func TestSendShareNamesEverythingThatIsMissing(t *testing.T) {
	testtier.Slowest(t)
	t.Parallel()
	d := newSite(t).withPeople()
	alice, bob := d.at("alice"), d.at("bob")
	expect := func(output string, parts ...string) {
		t.Helper()
		for _, part := range parts {
			if !strings.Contains(output, part) {
				t.Errorf("%q is missing from:\n%s", part, output)
			}
		}
	}
	for _, name := range []string{"a", "b", "c"} {
		alice.carry(d.at(name), "*.person")
	}
	d.each(d.guide.next("node setup"), "a", "b", "c")
	setUp := d.guide.next("cluster setup")
	hers, his := alice.start(setUp), bob.start(renamed(setUp, "alice.pem", "bob.pem"))
	hers.wait()
	his.wait()

	bob.run("mkdir safe bank; mv bob.key safe; mv bob-*.escrow bank")
	const nodectl = "nodectl --cluster cluster.json --key "
	hers = alice.start(nodectl + "alice.pem cluster change --rekey alice.person bob.person").await(approval)
	expect(bob.run(nodectl+"bob.pem approve ID"),
		".escrow: NOT checked", "nodectl dkek check bob-", ".escrow --identity bob.key")
	hers.wait()

	bob.run("mv bob-*.escrow bank")
	const noKey = "(--identity KEYFILE)"
	for command, missing := range map[string][]string{
		"approve 5d1c09be":                          {"(--dir DIR)", noKey},
		"approve 5d1c09be --dir bank":               {noKey},
		"approve 5d1c09be --identity safe/bob.key":  {"(--dir DIR)"},
		"cluster change --escrow .":                 {"(--escrow DIR)", noKey},
		"cluster change --escrow f --identity none": {"f does not exist", "none does not exist"},
	} {
		output, err := bob.start(nodectl + "bob.pem " + command + " --send-share").result()
		expect(output, missing...)
		if err == nil || strings.Contains(output, "passphrase") {
			t.Errorf("%s: the error is %v after:\n%s", command, err, output)
		}
	}
}
