package e2e

import (
	"bytes"
	"errors"
	"io"
	"os"
	"regexp"
	"strings"
	"testing"

	"filippo.io/age"
	"filippo.io/age/armor"

	"github.com/keycustodian/keycustodian/internal/dev/testtier"
	"github.com/keycustodian/keycustodian/node/api"
)

// deployment is a site that was set up by docs/deploy.md. Its places are the machines a, b and c, the
// operators alice and bob, carol of the escrow, and app with the key db/tables.
type deployment struct {
	*site
	guide  *page
	kcv    string
	status string // what the last command has printed
}

// deploy runs every command of docs/deploy.md, in the order of the page.
func deploy(t *testing.T) *deployment {
	t.Helper()
	return newSite(t).deploy()
}

// deploy does so at a site that may have its machines already.
func (s *site) deploy() *deployment {
	t := s.t
	t.Helper()
	testtier.Programs(t, "age-keygen", "openssl")
	d := &deployment{site: s, guide: readPage(t, "deploy.md")}
	next := d.guide.next
	alice, bob, app := d.at("alice"), d.at("bob"), d.at("app")

	d.each(next("seal new"), "a", "b", "c")
	d.newOperators(next("operator new"), alice, bob)
	d.form(next, "a", "b", "c")

	creating := alice.start(next("dkek create")).await(approval)
	if shown := bob.run(next("ceremony approve")); strings.Contains(strings.ToLower(shown), "cluster file") {
		t.Errorf("bob is warned although nothing is wrong:\n%s", shown)
	}
	creating.wait()

	app.run(next("--out app.pem"))
	app.carry(alice, "app.pem.pub")
	alice.carry(app, "cluster.json")
	alice.run(next("client add"))
	app.run(next("key create"))
	if turnOn, approve := next("--dual-control"), next("ceremony approve"); !s.released {
		alice.start(turnOn).approvedBy(bob, approve)
	}

	d.each(next("age-keygen"), "alice", "bob", "carol")
	bob.carry(alice, "bob.recipient")
	d.at("carol").carry(alice, "carol.recipient")
	opened := alice.start(next("--person")).approvedBy(bob, next("ceremony approve"))
	writer := d.at(regexp.MustCompile(`(?m)^on (\w+), for `).FindStringSubmatch(opened)[1])
	writer.run(next("dkek escrow /media/usb"))
	for _, name := range []string{"alice", "bob", "carol"} {
		writer.run("mv /media/usb/" + name + ".escrow " + d.at(name).home)
	}
	checked := d.each(next("dkek check"), "alice", "bob", "carol")
	d.kcv = regexp.MustCompile(`\b[0-9A-F]{16}\b`).FindString(checked)

	d.each(next("backup-dir"), "a", "b", "c")
	for _, name := range []string{"a", "b", "c"} {
		d.at(name).node.AwaitHealth(func(h api.Health) bool { return h.Ready && h.Quorum })
	}
	d.status = bob.run(next("cluster status"))
	d.guide.end()
	return d
}

// newOperators makes the operators' keys. nodectl's scrypt takes seconds for each, so only the test of the page itself lets
// nodectl encrypt one. In the end all are encrypted.
func (d *deployment) newOperators(commands string, first, second *place) {
	d.t.Helper()
	for _, p := range []*place{first, second} {
		own := renamed(commands, first.name, p.name)
		if d.realScrypt && p == first {
			p.run(own)
			p.encryptCheaply(p.operatorKey())
			continue
		}
		p.run(strings.Replace(own, " --passphrase prompt", "", 1))
		key, err := os.ReadFile(p.path(p.name + ".pem"))
		d.must(err)
		p.encryptCheaply(key)
	}
}

// operatorKey returns the key of the operator at this place, decrypted.
func (p *place) operatorKey() []byte {
	s := p.site
	s.t.Helper()
	content, err := os.ReadFile(p.path(p.name + ".pem"))
	s.must(err)
	identity, err := age.NewScryptIdentity(p.passphrase())
	s.must(err)
	decrypted, err := age.Decrypt(armor.NewReader(bytes.NewReader(content)), identity)
	s.must(err)
	key, err := io.ReadAll(decrypted)
	s.must(err)
	return key
}

// encryptCheaply writes an operator's key under the operator's passphrase, with a cheap scrypt. Otherwise each of
// the operator's commands would take a second.
func (p *place) encryptCheaply(key []byte) {
	s, path := p.site, p.path(p.name+".pem")
	s.t.Helper()
	recipient, err := age.NewScryptRecipient(p.passphrase())
	s.must(err)
	recipient.SetWorkFactor(10)
	var file bytes.Buffer
	armored := armor.NewWriter(&file)
	encrypted, err := age.Encrypt(armored, recipient)
	s.must(err)
	_, err = encrypted.Write(key)
	s.must(errors.Join(err, encrypted.Close(), armored.Close(), os.WriteFile(path, file.Bytes(), 0o600)))
}

// each runs commands that are written for the first place at each place, with its own name. It returns the last output.
func (d *deployment) each(commands string, names ...string) (output string) {
	d.t.Helper()
	for _, name := range names {
		output = d.at(name).run(renamed(commands, names[0], name))
	}
	return output
}

// prepare sets up more machines, and starts their nodes.
func (d *deployment) prepare(names ...string) {
	d.t.Helper()
	for _, name := range names {
		d.at(name).run(renamed(d.guide.find("seal new"), "a", name))
	}
}

// form makes a cluster without a DKEK of three prepared machines, and gives the operators its cluster file.
func (d *deployment) form(block func(text string) string, first, second, third string) {
	d.t.Helper()
	alice, bob := d.at("alice"), d.at("bob")
	alice.carry(d.at(first), "alice.pem.pub")
	bob.carry(d.at(first), "bob.pem.pub")
	d.at(first).run(block("cluster init"))
	d.at(first).carry(alice, "cluster.json")
	d.at(first).carry(bob, "cluster.json")
	d.each(block("export NODECTL_CLUSTER"), "alice", "bob")
	alice.run(renamed(renamed(block("cluster token"), "b", second), "c", third))
	join := block("cluster join")
	for _, name := range []string{second, third} {
		alice.carry(d.at(name), name+".token")
		d.at(name).run(renamed(join, "b", name))
	}
	d.each(block("cluster refresh"), "alice", "bob")
}

// The cluster of docs/deploy.md loses two of its three machines, and Alice her share of the escrow. The shares of Bob
// and Carol and a scheduled backup of the third machine bring the application's key into new machines.
func TestDeployedClusterSurvivesTwoMachines(t *testing.T) {
	t.Parallel()
	s := newSite(t)
	s.realScrypt = true
	d := s.deploy()
	if !regexp.MustCompile(`escrow +any 2 of alice, bob, carol`).MatchString(d.status) {
		t.Errorf("the status does not show the escrow:\n%s", d.status)
	}
	alice, bob, app := d.at("alice"), d.at("bob"), d.at("app")
	survivor := d.at("c")
	survivor.run("echo 'backup-every: 2s' >> /etc/keycustodian/config.yaml; systemctl restart keycustodian") // else the first may take a minute
	survivor.repeat("ls /var/backups/keycustodian", `(?m)\.backup$`)
	d.at("a").destroy()
	d.at("b").destroy()
	alice.run("rm alice.escrow alice.key")
	survivor.run("systemctl stop keycustodian") // so that its device has no part in what follows
	survivor.carry(alice, "$(ls /var/backups/keycustodian/*.backup | tail -n 1)")
	alice.run("nodectl cluster backup inspect *.backup")

	d.prepare("d", "e", "f")
	d.form(d.guide.find, "d", "e", "f")
	alice.start("nodectl dkek import --at d --at e --reason lost --kcv "+d.kcv).approvedBy(bob, d.guide.find("ceremony approve"))
	const enter = "nodectl --addr unix:/run/keycustodian/socket dkek import --with bob,carol"
	bob.carry(d.at("d"), "bob.escrow", "bob.key")
	d.at("carol").carry(d.at("e"), "carol.escrow", "carol.key")
	entering := d.at("d").start(enter + " --escrow bob.escrow --identity bob.key")
	d.at("e").run(enter + " --escrow carol.escrow --identity carol.key")
	entering.wait()
	alice.run("nodectl key import-backup *.backup")

	alice.run(d.guide.find("client add"))
	alice.carry(app, "cluster.json")
	app.run(`nodectl key sign db/tables --in tables.txt --out again.sig
openssl dgst -sha256 -verify tables.pub -signature again.sig tables.txt`)
}
