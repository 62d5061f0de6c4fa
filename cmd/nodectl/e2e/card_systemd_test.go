//go:build pkcs11 && linux

package e2e

import (
	"fmt"
	"regexp"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/testtier"
)

// docs/tasks/smartcard-hsm.md runs on Debian 13, with the hardware package and emulated cards behind the real pcscd and
// polkit. Node a is the service. Nodes b and c have software devices, and run outside the guest.
func TestACardUnderSystemd(t *testing.T) {
	testtier.Programs(t, "mmdebstrap", "systemd-nspawn", "nsenter", "ip", "openssl")
	testtier.Root(t)
	t.Parallel()
	image, packages := guestImage(t, debian13), presentPackages(t)
	if !proctest.InOwnNetwork(t) {
		return
	}
	d, page := newSite(t).withPeople(), readPage(t, "tasks/smartcard-hsm.md")
	a, alice := machine{d.at("a"), readPage(t, "getting-started/install.md")}, d.at("alice")
	for _, name := range []string{"a", "b", "c"} {
		alice.carry(d.at(name), "*.person")
	}
	a.boot(image, "10.0.0.1")
	a.download(packages)
	a.apt("keycustodian-hardware_")

	a.plugCard(0)
	a.says(page.next("apt-get install"), "checked as the node's user")
	a.run(withFewTypes(page.next("--blank")))
	a.says("nodectl device doctor", "keys of 2 types") // the configuration has only the card so far
	setUp := page.next("node setup")
	// The guest has no TPM. With a file, the node needs no prompt when apt restarts it.
	a.run("mkdir /srv/seal; " + strings.TrimSpace(setUp) + " --seal-source file:/srv/seal/a.seal")
	withoutCard := strings.Replace(setUp, "--so-pin-source file:/media/usb/node-a.so-pin", "", 1)
	for _, name := range []string{"b", "c"} {
		d.at(name).run(renamed(withoutCard, "a", name))
	}
	setUp = d.guide.find("cluster setup")
	hers := alice.start(setUp)
	d.at("bob").run(renamed(setUp, "alice.pem", "bob.pem"))
	hers.wait()
	alice.run(d.guide.find("export NODECTL_CLUSTER"))
	alice.run("nodectl key create www --type ecdsa-p256")
	a.awaitCard(`ready .* 1 of 1`)
	a.locksMemory()
	a.namesInstalledFiles()
	a.isRepairedByUpgrade()
	alice.run("nodectl --addr " + a.node.Addr + " key sign www --in alice.person --out signature")

	a.says("nodectl device doctor", "in use by the node, which reports it as ready")
	a.run("systemctl stop card-0")
	a.awaitCard("gone")
	a.says("! nodectl device doctor", "was not found")
}

// plugCard plugs a blank emulated card into the guest's virtual reader with the given index.
func (m machine) plugCard(index int) {
	m.site.t.Helper()
	m.run(fmt.Sprintf("systemctl start pcscd.socket pcscd\n"+
		"systemd-run --unit card-%d nodectl device emulate --dir /root/card-%[1]d --port %d", index, 35963+index))
	m.repeat("nodectl device list --local", fmt.Sprintf(`(?s)(UTEMU.*){%d}`, index+1))
}

// awaitCard waits until the state of the node's card matches the pattern.
func (m machine) awaitCard(pattern string) {
	m.site.t.Helper()
	m.repeat("nodectl --addr unix:/run/keycustodian/socket device list", `(?m)^`+m.name+` +smartcard-hsm +\S+ +`+pattern)
}

// locksMemory checks that the unit's sandbox lets the node lock its secrets in memory.
func (m machine) locksMemory() {
	m.site.t.Helper()
	m.run("grep 'VmLck:.*[1-9]' /proc/$(systemctl show -P MainPID " + nodeUnit + ")/status")
}

// namesInstalledFiles provokes hints that name a page, an example and the polkit rule. Each path must exist.
func (m machine) namesInstalledFiles() {
	m.site.t.Helper()
	for _, command := range []string{
		"echo nonsense > bad.yaml; ! nodectl apply bad.yaml",
		"OPENSC_CONF=/dev/null nodectl device doctor",
		"! runuser -u nobody -- nodectl device list --local",
	} {
		m.run("test -f '" + regexp.MustCompile(`/usr/share/\S+\.\w+`).FindString(m.run(command)) + "'")
	}
}

// isRepairedByUpgrade installs an older version of the package that has no polkit rule, like the releases up to 0.7.0.
// The node then cannot use its card, which the doctor must report although root runs it.
func (m machine) isRepairedByUpgrade() {
	m.site.t.Helper()
	m.run(`dpkg-deb --raw-extract bin/packages/keycustodian-hardware_*.deb old
rm -r old/usr/share/polkit-1
sed -i 's/^Version: .*/Version: 1/' old/DEBIAN/control
dpkg-deb -Znone --build old old.deb
apt install --allow-downgrades ./old.deb
systemctl restart polkit; systemctl restart pcscd`) // the node may have connected before polkit noticed the removal
	m.awaitCard("gone")
	for _, flags := range []string{"", " --config /etc/keycustodian/config.yaml"} {
		m.says("! nodectl device doctor"+flags, "polkit denies this user")
	}
	m.apt("keycustodian-hardware_")
	m.awaitCard(`ready .* 1 of 1`)
}
