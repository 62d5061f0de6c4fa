package e2e

import (
	"bytes"
	"errors"
	"io"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"

	"filippo.io/age"
	"filippo.io/age/armor"

	"github.com/keycustodian/keycustodian/dev/testtier"
)

// deployment is a site that was set up by docs/getting-started/deploy.md. Its places are the machines a, b and c, the
// operators alice, bob and carol, of whom two approve, and app with the key db/tables.
type deployment struct {
	*site
	guide   *page
	kcv     string
	printed struct{ person, node, setUp, escrow string } // the output that the page shows
}

// deploy runs the commands of docs/getting-started/deploy.md in the order of the page.
func deploy(t *testing.T) *deployment {
	t.Helper()
	return newSite(t).deploy()
}

// deploy does so at a site that may have its machines already.
func (s *site) deploy() *deployment {
	s.t.Helper()
	d := s.withPeople()
	next := d.guide.next
	alice, bob, carol := d.at("alice"), d.at("bob"), d.at("carol")
	for _, name := range []string{"a", "b", "c"} {
		alice.carry(d.at(name), "*.person")
		if d.transit {
			alice.carry(d.at(name), "fullchain.pem", "privkey.pem")
		}
	}
	nodeSetup := next("node setup")
	d.printed.node = d.at("a").run(nodeSetup)
	for _, name := range []string{"b", "c"} {
		d.at(name).run(renamed(nodeSetup, "a", name))
	}

	setUp := next("cluster setup")
	hers, his := alice.start(setUp), bob.start(renamed(setUp, "alice.pem", "bob.pem"))
	hers.until(func() bool { return his.err != nil })
	if hers.ended {
		hers.wait()
	}
	his.wait()
	s.shortenEscrowNames("alice", "bob")
	alice.run("mv carol.escrow " + carol.home + "; rm *.backup")
	checked := carol.run(next("dkek check"))
	d.kcv = regexp.MustCompile(`\b[0-9A-F]{16}\b`).FindString(checked)
	sharing := regexp.MustCompile(`(?m)^sharing ID\s+(\S+)`).FindStringSubmatch(checked)[1]
	if !strings.Contains(hers.output, sharing) || !strings.Contains(his.output, sharing) {
		s.t.Errorf("not both operators see Carol's sharing %s", sharing)
	}
	status := next("cluster status")
	d.printed.setUp, d.printed.escrow = hers.output, checked
	alice.repeat(status, `(?s)Keys work on 3 of 3.*stored by alice.*lose\s+nothing(.*ready +0 of 0){3}`)
	alice.carry(carol, "cluster.json")
	carol.run(renamed(status, "alice.pem", "carol.pem") + "rm cluster.json") // later checks of her escrow file need none

	d.giveToken()
	d.each(next("export NODECTL_CLUSTER"), "alice", "bob", "app")
	d.addSigningClient()
	return d
}

// giveToken follows the section on an application's access, if the site has a Transit port.
func (d *deployment) giveToken() {
	d.t.Helper()
	add, approve, request := d.guide.next("client add"), d.guide.next("approve ID"), d.guide.next("curl")
	if !d.transit {
		return
	}
	alice, app := d.at("alice"), d.at("app")
	adding := alice.start(add).await(regexp.MustCompile(`waiting for approvals.*\n`))
	adding.approvedBy(d.at("bob"), approve)
	alice.carry(app, "web.token", "fullchain.pem")
	if response := app.run(d.at("a").directRequest(request)); !strings.Contains(response, `"name":"orders"`) {
		d.t.Errorf("the response does not describe the new key: %s", response)
	}
}

// directRequest makes the page's curl command connect to this machine. The certificate is still verified for the URL.
func (p *place) directRequest(command string) string {
	return strings.Replace(command, "curl ", "curl --connect-to ::"+p.transitAddress+" ", 1)
}

// addSigningClient gives app a key pair and the key db/tables, with which tests check that a repair has lost nothing.
func (d *deployment) addSigningClient() {
	d.t.Helper()
	alice, app := d.at("alice"), d.at("app")
	app.run("nodectl client new --out app.pem")
	app.carry(alice, "app.pem.pub")
	alice.carry(app, "cluster.json")
	d.must(os.WriteFile(alice.path("app.yaml"), []byte(`clients:
  app: {public: app.pem.pub, prefixes: [db/], verbs: [create, sign, list]}
keys:
  db/tables: {type: ecdsa-p256}
version: 1
`), 0o600))
	alice.start("nodectl apply app.yaml").approvedBy(d.at("bob"), "nodectl approve ID")
	app.run(`echo some data > tables.txt; nodectl key sign db/tables --in tables.txt --out tables.sig
nodectl key public db/tables > tables.pub
openssl dgst -sha256 -verify tables.pub -signature tables.sig tables.txt`)
}

// transitParts matches what readers omit from node setup if they have no Transit port.
var transitParts = regexp.MustCompile(`cat fullchain.pem privkey.pem \| | \\\n *--transit-listen :8200 --api-cert-stdin`)

// isForSoleOperator reports whether a block is in the part of the page that TestOnePersonWithOneCard runs.
func isForSoleOperator(b *block) bool {
	return b.heading == "If you work alone"
}

// readGuide reads the part of the page for a team. Its node setup opens the Transit port only if the site has one.
func (s *site) readGuide() *page {
	s.t.Helper()
	p := readPage(s.t, "getting-started/deploy.md")
	p.blocks = slices.DeleteFunc(p.blocks, isForSoleOperator)
	p.skipOutput("alone-status")
	if !s.transit {
		for _, b := range p.blocks {
			b.commands = transitParts.ReplaceAllString(b.commands, "")
		}
	}
	return p
}

// withPeople begins a deployment with the people's keys. nodectl's scrypt takes seconds for each, so only the test of
// the page itself lets nodectl encrypt one. In the end all are encrypted.
func (s *site) withPeople() *deployment {
	s.t.Helper()
	testtier.Programs(s.t, "openssl")
	d := &deployment{site: s, guide: s.readGuide()}
	alice, bob, carol := d.at("alice"), d.at("bob"), d.at("carol")
	command := strings.TrimSpace(d.guide.next("person new"))
	for _, p := range []*place{alice, bob, carol} {
		if d.realScrypt && p == alice {
			d.printed.person = p.run(command)
			p.encryptCheaply(p.operatorKey())
			p.useWrittenEscrowKey(d.printed.person)
			continue
		}
		p.run(renamed(command, "alice", p.name) + " --no-passphrase")
		key, err := os.ReadFile(p.path(p.name + ".pem"))
		d.must(err)
		p.encryptCheaply(key)
	}
	carol.carry(alice, "carol.person")
	bob.carry(alice, "bob.person")
	alice.carry(bob, "*.person")
	if createCertificate := d.guide.next("openssl req"); d.transit {
		testtier.Programs(s.t, "curl")
		alice.run(createCertificate)
	}
	return d
}

// writtenEscrowKey matches the lines that person new shows to be written down.
var writtenEscrowKey = regexp.MustCompile(`(?m)^  AGE-SECRET-KEY-1\n(?:  .*\n){3}`)

// useWrittenEscrowKey replaces the escrow key's file with the text in the output of person new.
func (p *place) useWrittenEscrowKey(output string) {
	p.site.t.Helper()
	p.site.must(os.WriteFile(p.path(p.name+".key"), []byte(writtenEscrowKey.FindString(output)), 0o600))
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

// The page shows the output of its commands. Its token encrypts as docs/getting-started/use-a-key.md describes, and also works at
// the node that replaces b by docs/repair/repair-node.md.
func TestTheFirstTokenWorksAtAReplacedNode(t *testing.T) {
	testtier.Slowest(t)
	t.Parallel()
	s := newSite(t)
	s.transit, s.realScrypt, s.narrow = true, true, true
	d := s.deploy()
	s.narrow = false
	d.guide.shows("deploy-person", d.printed.person)
	d.guide.shows("deploy-node", d.printed.node)
	d.guide.shows("deploy-review", regexp.MustCompile(`(?s)^.*type yes to continue: yes\n`).FindString(d.printed.setUp))
	d.guide.shows("deploy-escrow", d.printed.escrow)
	d.guide.end()

	testtier.Programs(t, "jq")
	r, use := &repair{deployment: d}, readPage(t, "getting-started/use-a-key.md")
	r.says(d.at("app").run(use.next("export VAULT_ADDR")+d.at("a").directRequest(use.find("curl"))), "vault:v1:", "secret")

	r.narrow = true
	r.replaceDeadMachine()
	const listsOldDevice = `(?s)Keys work on 3 of 3 nodes\.\n.*has\s+the\s+DKEK:\s+wipe\s+or.*use\s+--lost\n(.*ready +2 of 2){3}`
	d.at("alice").repeat("nodectl cluster status", listsOldDevice)
	r.retireDeadDevice()
	r.page.end()
}

// The cluster of docs/getting-started/deploy.md loses two of its three machines, and Alice her share of the escrow. The shares of Bob
// and Carol and a scheduled backup of the third machine bring the application's key into new machines.
func TestDeployedClusterSurvivesTwoMachines(t *testing.T) {
	testtier.Slowest(t)
	t.Parallel()
	d := deploy(t)
	alice, bob := d.at("alice"), d.at("bob")
	survivor := d.at("c")
	survivor.run(`systemctl stop keycustodian; rm -f /var/backups/keycustodian/*.backup
echo 'backup-every: 2s' >> /etc/keycustodian/config.yaml; systemctl start keycustodian`) // for one with the key
	survivor.repeat("ls /var/backups/keycustodian", `(?m)\.backup$`)
	d.at("a").destroy()
	d.at("b").destroy()
	alice.run("rm alice.escrow alice.key")
	survivor.run("systemctl stop keycustodian") // so that its device has no part in what follows
	survivor.carry(alice, "$(ls /var/backups/keycustodian/*.backup | tail -n 1)")
	alice.run("mv *.backup custodians.backup")
	bob.carry(alice, "bob.escrow") // it identifies the escrow, and is not decrypted

	r := d.onNewMachines("d", "e", "f")
	r.copyBackups(r.page)
	r.setUpMachines(nil)
	command := r.restoreCommand() + " --with bob,carol"
	hers := alice.start(command).await(awaitsApprover)
	his := bob.start(command)
	hers.await(regexp.MustCompile(`(?s)on\s+e,\s+run:\s+nodectl.*--with\s+bob,carol\s`))
	r.begin("e", "nodectl --addr unix:/run/keycustodian/socket dkek enter "+
		"carol.escrow --identity carol.key --with bob,carol").wait()
	r.says(his.wait(), "sent your share to d")
	hers.wait()
	alice.carry(r.at("app"), "cluster.json")
	r.appSigns()
}
