//go:build pkcs11 && linux

package e2e

import (
	"regexp"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/dev/testtier"
)

func TestThreeCardsReplaceTheDKEKInSixCommands(t *testing.T) {
	testtier.Root(t)
	testtier.Programs(t, "pcscd", "openssl")
	t.Parallel()
	d, page := newSite(t).withPeople(), readPage(t, "tasks/smartcard-hsm.md")
	alice, bob := d.at("alice"), d.at("bob")
	machines := []string{"a", "b", "c"}
	for _, name := range machines {
		alice.carry(d.at(name), "*.person")
		d.at(name).cardReaders(1)()
	}
	d.each(withFewTypes(page.find("--blank")), machines...)
	d.each(page.find("node setup"), machines...)
	setUp := d.guide.find("cluster setup")
	hers := alice.start(setUp)
	bob.run(renamed(setUp, "alice.pem", "bob.pem"))
	hers.wait()
	d.each(d.guide.find("export NODECTL_CLUSTER"), "alice", "bob")
	alice.run("nodectl key create release --type ecdsa-p256\nnodectl key public release > release.pub")

	d.each("nodectl --addr unix:/run/keycustodian/socket device enter so-pin --source file:/media/usb/node-a.so-pin", machines...)
	const change = "nodectl cluster change --rekey --retire alice.person bob.person carol.person"
	hers = alice.start(change).await(approval)
	bob.run("nodectl approve ID")
	hers.await(regexp.MustCompile(`(?s)is done.*` + approval.String()))
	bob.run("nodectl approve ID")
	hers.wait()

	alice.repeat("nodectl dkek status", `rekey +done`)
	alice.run("nodectl key sign release --in alice.person --out sig")
	alice.run("openssl dgst -sha256 -verify release.pub -signature sig alice.person")
	if output := alice.run(change); strings.Count(output, "is already done") != 2 {
		t.Errorf("repeating the command does not find both plans done:\n%s", output)
	}
}
