//go:build pkcs11 && linux

package e2e

import (
	"context"
	"regexp"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/hsm/applet"
	"github.com/keycustodian/keycustodian/hsm/pcsc/pcsctest"
)

// plugCard gives a place its own pcscd with a blank emulated card, and PINs for that.
func (p *place) plugCard() (serial string) {
	s := p.site
	rig, err := pcsctest.Start(1)
	s.must(err)
	s.t.Cleanup(func() { rig.Close() })
	card, err := applet.New(applet.Options{})
	s.must(err)
	s.t.Cleanup(func() { card.Close() })
	pull, err := rig.Plug(context.Background(), 0, card)
	s.must(err)
	s.t.Cleanup(pull)
	socket := "PCSCLITE_CSOCK_NAME=" + rig.Socket()
	p.node.Env = append(p.node.Env, socket)
	p.run("export PIN=135724681357 SO_PIN=1122aabb3344ccdd " + socket +
		"; umask 077; echo $PIN > /etc/keycustodian/pin; echo $SO_PIN > so-pin")
	p.repeat("opensc-tool --name", "SmartCard-HSM")
	return card.Serial()
}

const (
	cardTool = "pkcs11-tool --login --pin $PIN "
	// makeOwnersKeys ends with two keys that are only in files: 4.key has a certificate, and 5.key an attestation.
	makeOwnersKeys = `generate() { ` + cardTool + `--keypairgen --id $1 --key-type $2 --label "$3"; }
generate 01 rsa:2048 'Root CA'; generate 02 EC:prime256v1 web/tls; generate 03 rsa:1024 old
generate 04 EC:prime256v1 four; generate 05 EC:prime256v1 five; generate 06 EC:prime192v1 meter
openssl ecparam -name prime256v1 -genkey -out issuer.key
for id in 01 04; do
	pkcs15-tool --read-public-key $id > $id.pub
	openssl x509 -new -subj /CN=owner-$id -force_pubkey $id.pub -key issuer.key -days 400 -outform DER -out $id.crt
	` + cardTool + `--write-object $id.crt --type cert --id $id --label 'Root CA' # the key gets this label too
done
pkcs15-tool --read-public-key 06 > 06.pub
for n in 4 5 6; do sc-hsm-tool --wrap-key $n.key --key-reference $n --pin $PIN; done
` + cardTool + `--delete-object --type cert --id 04
for id in 04 05; do ` + cardTool + `--delete-object --type privkey --id $id; done`
	verifyAsOwner = "\nopenssl dgst -sha256 -verify 01.pub -signature signature 01.pub; rm signature"
	signInCard    = cardTool + "--sign -m SHA256-RSA-PKCS -i 01.pub -o signature --id "
)

// The commands of docs/tasks/existing-card.md, with OpenSC. They differ from the page in the card's
// serial, in fewer enrolled types, and in that sc-hsm-tool gets its passwords as arguments.
func TestACardsOwnerMovesInAndOut(t *testing.T) {
	testtier.Root(t)
	testtier.Programs(t, "pcscd", "opensc-tool", "pkcs11-tool", "pkcs15-tool", "sc-hsm-tool")
	t.Parallel()
	d, page := newSite(t).withPeople(), readPage(t, "tasks/existing-card.md")
	a, b, c := d.at("a"), d.at("b"), d.at("c")
	alice, bob, carol := d.at("alice"), d.at("bob"), d.at("carol")
	wants := func(output string, patterns ...string) {
		t.Helper()
		for _, pattern := range patterns {
			if !regexp.MustCompile(pattern).MatchString(strings.Join(strings.Fields(output), " ")) {
				t.Errorf("no %q in\n%s", pattern, output)
			}
		}
	}
	withPasswords := strings.NewReplacer("a.pbe", "a.pbe --password '"+a.passphrase()+"'", "b.pbe", "b.pbe --password '"+b.passphrase()+"'")
	eachLine := func(p *place, commands string) { // each takes seconds
		for line := range strings.Lines(commands) {
			p.run(withPasswords.Replace(line))
		}
	}
	serial := a.plugCard()
	eachLine(a, `sc-hsm-tool --initialize --so-pin $SO_PIN --pin $PIN --dkek-shares 2
sc-hsm-tool --create-dkek-share share-a.pbe
sc-hsm-tool --create-dkek-share share-b.pbe
sc-hsm-tool --import-dkek-share share-a.pbe
sc-hsm-tool --import-dkek-share share-b.pbe`)
	a.run(makeOwnersKeys)
	a.carry(bob, "share-b.pbe")
	a.carry(alice, "*.pbe", "0?.pub", "?.key")
	alice.carry(carol, "*.person")
	a.run("rm *.pbe /etc/keycustodian/pin")

	alice.carry(a, "*.person", "share-a.pbe")
	bob.carry(b, "*.person", "share-b.pbe")
	alice.carry(c, "*.person")
	// Shell code stands in for systemd's prompt.
	wants(a.run(strings.Replace(page.next("device list --local"), "systemd-ask-password PIN:", "echo $PIN", 1)), serial)
	edit := strings.NewReplacer("DENK0100000", serial, "device enroll", "device enroll --types rsa-2048,ecdsa-p256,ecdsa-p192")
	a.run(edit.Replace(page.next("device enroll")))
	setUp := edit.Replace(page.next("--adopt"))
	refusal, _ := a.start(strings.Replace(setUp, "--adopt", "", 1)).result()
	wants(refusal, "is not blank.* add --adopt")
	wants(a.run(setUp), `cannot adopt "old" in slot 3`, `cannot adopt "meter" in slot 6`)
	const usualSetUp = "nodectl node setup --listen 10.0.0.1:7400 --seal-copy /media/usb " + // see substitutions
		"--operator alice.person --operator bob.person --operator carol.person"
	const soPIN = " --so-pin-source file:/media/usb/b.so-pin"
	b.cardReaders(1)()
	b.run(edit.Replace("nodectl device enroll --blank --config /etc/keycustodian/config.yaml") + soPIN)
	b.run(usualSetUp + " --name b" + soPIN)
	c.run(usualSetUp + " --name c")

	setUp, enter := page.next("cluster setup"), page.next("dkek enter")
	hers, his := alice.start(setUp), bob.start(renamed(setUp, "alice.pem", "bob.pem"))
	hers.await(regexp.MustCompile(`dkek\s+enter`))
	late := carol.start(renamed(setUp, "alice.pem", "carol.pem")) // the plan has enough approvals already
	entering := a.start(enter)
	b.run(renamed(enter, "a", "b"))
	entering.wait()
	wants(hers.wait(), "adopt 2 keys from the card of a")
	wants(his.wait(), `"Root CA" -> root-ca, with its certificate`, `not adopted.*"old"`, "a later rekey erases")
	// Only the approver who signs the escrow first can fetch their own file.
	for person, output := range map[*place]string{bob: his.output, carol: late.wait()} {
		if !strings.Contains(output, "wrote "+person.name+"-") {
			wants(output, "get your escrow file from alice")
			alice.carry(person, person.name+"-*.escrow")
		}
	}
	d.shortenEscrowNames("alice", "bob", "carol")
	carol.run("nodectl --cluster cluster.json dkek check carol.escrow --identity carol.key")
	wants(alice.run("nodectl --cluster cluster.json --key alice.pem key list"), "root-ca rsa-2048", "web/tls ecdsa-p256")
	d.each(d.guide.find("export NODECTL_CLUSTER"), "alice", "bob")
	wants(alice.run("nodectl key show web/tls -o json"), `"has_attestation": ?true`)
	wants(alice.run("nodectl key show root-ca"), "pkcs11.id=01", "pkcs11.label=.?Root CA")
	wants(alice.run("nodectl device list -o json"), "not tried whether the PIN alone")
	if warnings := alice.run("nodectl cluster status -o json | jq .warnings"); strings.Contains(warnings, "not tried") {
		t.Errorf("the status has a warning that nobody can clear:\n%s", warnings)
	}
	wants(alice.run("nodectl key import four 4.key"), "pkcs11.id=04", `"Root CA": it is already used by key root-ca`)
	wants(alice.run("nodectl key import five 5.key"), "warning: the attestation")

	wants(alice.run("nodectl device quarantine --node a"), "3 rsa-1024 old", "6 ecdsa-p192 meter")
	saveOldKey := page.next("--wrap-key")

	page.next("dkek export --holder") // TestBackupAndDKEKPages runs these two
	page.next("dkek export share-a.pbe")
	wants(alice.start(page.next("key export-all")).approvedBy(bob, "nodectl approve ID"), "key check value")
	wants(alice.run(page.find("key export-all")), "nothing to do")
	alice.plugCard()
	eachLine(alice, page.next("--unwrap-key"))
	page.end()
	wants(alice.run(cardTool+"--list-objects"), "CN=owner-01", "CN=owner-04",
		"label: Root CA ID: 01", "label: web/tls ID: 02", "label: five ID: 05")
	alice.run(signInCard + "01" + verifyAsOwner)

	const importMeter = "nodectl key import meter 6.key --legacy"
	refusal, _ = alice.start(importMeter).result()
	wants(refusal, "a policy that allows the type")
	alice.start("nodectl operator policy --legacy ecdsa-p192 --wait").approvedBy(bob, "nodectl approve ID")
	wants(alice.run(importMeter), "pkcs11.id=06")
	alice.run("nodectl key sign meter --in 06.pub --out signature" + strings.ReplaceAll(verifyAsOwner, "01", "06"))

	a.run("systemctl stop keycustodian\n" + signInCard + "01" + verifyAsOwner)
	a.run(saveOldKey + "\ntest -s old.wrapped")
}
