package e2e

import (
	"fmt"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/node/api"
)

// docs/getting-started/deploy.md runs as printed on Debian machines with this version's package, systemd and no TPM. Then d replaces
// the dead b by docs/repair/repair-node.md, and e replaces the stolen c by docs/repair/stolen.md.
func TestDeployUnderSystemd(t *testing.T) {
	testtier.Programs(t, "mmdebstrap", "systemd-nspawn", "nsenter", "ip", "openssl")
	testtier.Root(t)
	t.Parallel()
	image, packages := guestImage(t, debian13), presentPackages(t)
	if !proctest.InOwnNetwork(t) {
		return
	}
	s, install := newSite(t), readPage(t, "getting-started/install.md")
	for i, name := range []string{"a", "b", "c", "d", "e"} {
		m := machine{s.at(name), install}
		m.boot(image, fmt.Sprintf("10.0.0.%d", i+1))
		m.download(packages)
		m.apt("keycustodian_")
	}
	s.transit = true
	r := &repair{deployment: s.deploy()}
	for _, follow := range []func(){r.deadMachine, r.stolenMachine} {
		follow()
		r.page.end()
		r.allRetired()
		r.appSigns()
	}

	for name, page := range map[string]string{"a": "getting-started/deploy.md", "d": "repair/repair-node.md"} {
		m := machine{s.at(name), install}
		m.run("systemctl is-enabled keycustodian; systemctl stop keycustodian; rm -f " + backupFiles)
		m.run("echo 'backup-every: 1s' >> /etc/keycustodian/config.yaml; systemctl start keycustodian")
		setUp := readPage(t, page).find("node setup")
		m.says(setUp, "is already a member", m.code) // it enters the seal secret
		m.node.AwaitHealth(func(h api.Health) bool { return h.Ready && h.Quorum })
		m.writesBackup()
	}

	s.at("a").destroy() // the last machine that the application was told of
	r.appSigns()
}

// deadMachine replaces b with d.
func (r *repair) deadMachine() {
	r.replaceDeadMachine()
	r.retireDeadDevice()
}

// replaceDeadMachine follows steps 1 and 2 of the page.
func (r *repair) replaceDeadMachine() {
	r.page = readPage(r.t, "repair/repair-node.md")
	lost, replacement := r.at("b"), r.at("d")
	lost.carry(replacement, "/etc/keycustodian/config.yaml", "/etc/keycustodian/fullchain.pem", "/etc/keycustodian/privkey.pem")
	if replacement.guest == nil {
		// node setup keeps the port of the copied settings. Only a guest has a host address of its own.
		replacement.transitAddress = lost.transitAddress
	}
	lost.destroy()
	r.diagnose()
	alice := r.at("alice")
	alice.carry(replacement, "cluster.json")
	r.says(replacement.run(r.page.next("node setup")), "node d has the fingerprint")
	replaced := alice.start(r.page.next("node replace")).approvedBy(r.at("bob"), r.page.next("approve ID"))
	r.says(replaced, "last used by b, still has the DKEK")
}

// retireDeadDevice follows the rest of the page after replaceDeadMachine.
func (r *repair) retireDeadDevice() {
	alice, replacement := r.at("alice"), r.at("d")
	alice.run(r.page.next("device retire"))
	r.page.next("diverged.backup") // TestRepairPages runs it
	alice.repeat("nodectl cluster status", threeNodesReady)
	encrypt := strings.NewReplacer(`"type":"aes256-gcm96"`, `"plaintext":"c2VjcmV0"`, "keys/orders", "encrypt/orders")
	r.says(r.at("app").run(replacement.directRequest(encrypt.Replace(r.guide.find("curl")))), "vault:v1:")
}

// stolenMachine calls the new machine e, since the page's d is a member by now.
func (r *repair) stolenMachine() {
	r.page = readPage(r.t, "repair/stolen.md")
	r.replaceStolenMachine("e")
	r.retireStolenDKEK()
	r.at("alice").run("nodectl cluster status")
	for _, command := range []string{"card stolen", "operator remove", "client remove", "nodectl audit"} {
		r.page.next(command) // TestStolenPage or TestAccessPages runs it
	}
}

// A repeated node setup restarts the unit of a waiting node with the forgotten flags, and adapts its sandbox.
// This test runs on the oldest supported release of Debian.
func TestAForgottenFlagUnderSystemd(t *testing.T) {
	testtier.Slowest(t)
	testtier.Programs(t, "mmdebstrap", "systemd-nspawn", "nsenter", "ip")
	testtier.Root(t)
	t.Parallel()
	image, packages := guestImage(t, debian12), presentPackages(t)
	if !proctest.InOwnNetwork(t) {
		return
	}
	m := machine{newSite(t).at("a"), readPage(t, "getting-started/install.md")}
	m.boot(image, "10.0.0.1")
	m.download(packages)
	m.apt("keycustodian_")
	m.says(m.command("nodectl version"), "hardware drivers", "wipes stack and heap")
	const setUp = "nodectl node setup --name a --listen 10.0.0.1:7400 --seal-copy /media/usb --operator alice.person"
	const nodectl = "nodectl --addr unix:/run/keycustodian/socket"
	m.run("mkdir -p /media/usb; install -d -o keycustodian /srv/audit /srv/seal; nodectl person new alice --no-passphrase")
	m.run(setUp)
	m.says(setUp+" --seal-source file:/srv/seal/seal --audit-required file:/srv/audit/log", "stopping", "updated")
	m.run("nodectl --cluster new.json --key alice.pem cluster setup $(" + nodectl + " node prepare --operator alice.person) " +
		"alice.person --no-escrow --yes; grep cluster.init /srv/audit/log")
	m.says("! "+setUp+" --backup-keep 3", "edit the file")
	m.run("systemctl is-active keycustodian; ! grep backup-keep /etc/keycustodian/config.yaml")
}
