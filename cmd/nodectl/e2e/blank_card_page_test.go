//go:build pkcs11 && linux

package e2e

import (
	"context"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/hsm/applet"
	"github.com/keycustodian/keycustodian/hsm/pcsc/pcsctest"
)

// exampleCard is the serial number of a node's card in the manual.
const exampleCard = "DENK0100000"

// withFewTypes shortens an enrolment.
func withFewTypes(command string) string {
	return strings.TrimSpace(command) + " --types ecdsa-p256,aes-256"
}

// cardReaders gives a place its own pcscd with empty readers. The result plugs a blank emulated card into the next one.
func (p *place) cardReaders(count int) (plug func() (serial string, pull func())) {
	s := p.site
	rig, err := pcsctest.Start(count)
	s.must(err)
	s.t.Cleanup(func() { rig.Close() })
	socket := "PCSCLITE_CSOCK_NAME=" + rig.Socket()
	p.node.Env = append(p.node.Env, socket)
	p.run("export " + socket)
	reader := 0
	return func() (string, func()) {
		card, err := applet.New(reportedCard)
		s.must(err)
		s.t.Cleanup(func() { card.Close() })
		pull, err := rig.Plug(context.Background(), reader, card)
		s.must(err)
		s.t.Cleanup(pull)
		reader++
		p.repeat("nodectl device list --local", card.Serial())
		return card.Serial(), pull
	}
}

// reportedCard is a card with the capacity that is reported for a real one. It lets the PIN
// clear its DKEK, as a real one probably does.
var reportedCard = applet.Options{Memory: 40 << 10, Quirks: applet.Quirks{ClearsDKEK: true}}

// The commands of docs/tasks/smartcard-hsm.md, with fewer enrolled types. The card of the running member is then
// replaced with the commands that device enroll prints. The cluster also serves the pages on tokens, attestations
// and PINs.
func TestBlankCardsArePreparedAsThePageStates(t *testing.T) {
	testtier.Root(t)
	testtier.Programs(t, "pcscd", "softhsm2-util")
	testtier.Files(t, softHSMModule)
	t.Parallel()
	d, page := newSite(t).withPeople(), readPage(t, "tasks/smartcard-hsm.md")
	a, alice, bob := d.at("a"), d.at("alice"), d.at("bob")
	for _, name := range []string{"a", "b", "c"} {
		alice.carry(d.at(name), "*.person")
	}

	plug := a.cardReaders(3)
	page.next("apt-get install")
	first, _ := plug()
	prepare := withFewTypes(page.next("--blank"))
	a.run(prepare)
	plug()
	a.run(withFewTypes(page.find("--blank=scratch")))
	setUp := page.next("node setup")
	a.run(strings.Replace(setUp, "--scratch memory", "", 1)) // as the page says for a node with a spare
	withoutCard := strings.Replace(setUp, "--so-pin-source file:/media/usb/node-a.so-pin", "", 1)
	d.at("b").run(renamed(withoutCard, "a", "b"))
	tokenPage := readPage(t, "tasks/pkcs11-token.md")
	d.setUpToken(tokenPage)
	setUp = d.guide.find("cluster setup")
	hers := alice.start(setUp)
	bob.run(renamed(setUp, "alice.pem", "bob.pem"))
	hers.wait()
	d.each(d.guide.find("export NODECTL_CLUSTER"), "alice", "bob")
	alice.repeat("nodectl device list", `(?s)(\bready +\w+ +0 of 0.*){3}`)
	alice.repeat("nodectl device info --node c", `(?s)state +ready\n.*weakness +the token is software`)
	d.followAttestationPage(first)
	alice.start(page.find("dkek drill")).approvedBy(bob, "nodectl approve ID")
	d.followPINPage(first)

	replacement, _ := plug()
	prepare = strings.Replace(prepare, "node-a.so-pin", "new.so-pin", 1)
	if output := a.run(prepare + " || echo refused"); !strings.Contains(output, "pass --blank=scratch") {
		t.Fatalf("the card of a running member was replaced without --device:\n%s", output)
	}
	output := a.run(prepare + " --device smartcard-hsm:serial=" + replacement + " -o json 2> messages > result\n" +
		"jq -r '.next[]' result")
	next := strings.Split(strings.TrimSpace(output), "\n")
	if output := a.run(next[0] + "\n" + next[1]); !strings.Contains(output, "the node received the SO-PIN") {
		t.Errorf("device enter so-pin printed no confirmation:\n%s", output)
	}
	alice.start(next[2]).approvedBy(bob, "nodectl approve ID")
	alice.repeat("nodectl device list", replacement+".*ready")

	output = a.run(withFewTypes(renamed(page.next("--blank --device"), exampleCard, first)))
	if !strings.Contains(output, "type yes to continue") {
		t.Errorf("a card with a DKEK was erased without a prompt:\n%s", output)
	}
	d.reportDevice(page, first)
	page.end()
}
