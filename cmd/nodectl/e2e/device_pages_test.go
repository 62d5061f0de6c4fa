//go:build pkcs11 && linux

package e2e

import (
	"os"
	"regexp"
	"strings"
)

// exampleToken is the serial number of a PKCS #11 token in the manual.
const exampleToken = "0123456789abcdef"

// withoutPrompts replaces systemd's prompts for the two PINs.
var withoutPrompts = strings.NewReplacer(
	"systemd-ask-password PIN:", "echo 135724681357", "systemd-ask-password SO-PIN:", "echo 1122aabb3344ccdd")

// setUpToken follows docs/tasks/pkcs11-token.md until node c waits for its cluster. softhsm2-util gets its
// PINs as arguments.
func (d *deployment) setUpToken(guide *page) {
	c := d.at("c")
	config, err := os.ReadFile(docs + "/examples/softhsm2.conf")
	d.must(err)
	d.must(os.WriteFile(c.path("etc/softhsm2.conf"), []byte(c.substitutions().Replace(string(config))), 0o600))
	c.node.Env = append(c.node.Env, "SOFTHSM2_CONF="+c.path("etc/softhsm2.conf"))
	edit := strings.NewReplacer("apt-get install softhsm2", "", "/run/so-pin", c.path("so-pin"), "10.0.0.3", "10.0.0.1",
		"--label node", "--label node --pin 135724681357 --so-pin 1122aabb3344ccdd")
	next := func(text string) string { return withoutPrompts.Replace(edit.Replace(guide.next(text))) }

	c.run(next("apt-get install"))
	c.run(next("systemd-ask-password"))
	list := c.run(next("--init-token"))
	found := regexp.MustCompile(`serial=([0-9a-f]+)`).FindStringSubmatch(list)
	if found == nil {
		d.t.Fatalf("no token is listed:\n%s", list)
	}
	serial := found[1]
	c.repeat(renamed(next("device info"), exampleToken, serial), `can be a member +yes`)
	c.run(renamed(next("device init"), exampleToken, serial))
	c.run(renamed(next("node setup"), exampleToken, serial))
	guide.end()
}

// followPINPage runs docs/tasks/pins.md. Node a must have the card with this serial number, prepared with --blank.
func (d *deployment) followPINPage(serial string) {
	a, guide := d.at("a"), readPage(d.t, "tasks/pins.md")
	next := func(text string) string {
		return renamed(withoutPrompts.Replace(guide.next(text)), exampleCard, serial)
	}

	a.run("echo 135724681357 | " + strings.TrimSpace(next("pin change")) + " --new-source fd:0")
	a.run("systemctl restart keycustodian")
	a.repeat("nodectl --addr unix:/run/keycustodian/socket device info", `state +ready\nlogged in +yes`)
	a.run(next("pin unblock"))
	guide.end()
	d.at("alice").repeat("nodectl device list", `(?s)(\bready\b.*){3}`)
}

// reportDevice runs the test of a physical device in docs/tasks/smartcard-hsm.md, with a card of machine a that no node
// uses. The PINs come from the files that --blank wrote, instead of prompts.
func (d *deployment) reportDevice(guide *page, serial string) {
	a := d.at("a")
	pins := " --pin-source file:/etc/keycustodian/device-" + serial + ".pin --so-pin-source file:/media/usb/node-a.so-pin"
	erase, enrol, _ := strings.Cut(renamed(guide.next("--report"), exampleCard, serial), "\n")
	a.run(erase + pins)
	a.run(withFewTypes(enrol) + pins)
	a.run("grep 'PIN alone' report.md")
}
