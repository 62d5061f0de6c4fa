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

// setUpToken follows docs/tasks/pkcs11-token.md until node c waits for its cluster, and returns the token's serial
// number. softhsm2-util gets its PINs as arguments.
func (d *deployment) setUpToken(guide *page) (serial string) {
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
	serial = found[1]
	guide.shows("token-list", strings.ReplaceAll(list, serial, exampleToken))
	guide.shows("token-info", c.run(renamed(next("device info"), exampleToken, serial)))
	c.run(renamed(next("device init"), exampleToken, serial))
	c.run(renamed(next("node setup"), exampleToken, serial))
	return serial
}

// checkTokenPage runs the rest of the page that setUpToken began, once the cluster exists.
func (d *deployment) checkTokenPage(guide *page, serial string) {
	info := d.at("alice").repeat(guide.next("device info"), `state +ready\n`)
	guide.shows("token-ready", strings.ReplaceAll(info, serial, exampleToken))
	guide.end()
}

// checkScratchPage runs the drill of docs/tasks/scratch-device.md. Node a must have been started with a scratch card.
func (d *deployment) checkScratchPage(guide *page) {
	guide.next("systemctl restart") // the node already has the setting
	drill := d.at("alice").start(guide.next("dkek drill")).await(regexp.MustCompile(`waiting for approvals`))
	d.at("bob").run(guide.next("approve ID"))
	guide.shows("scratch-drill", drill.wait())
	guide.next("device init") // for a token, which this test does not use as a spare
	guide.end()
}

// followPINPage runs docs/tasks/pins.md. Node a must have the card with this serial number, prepared with --blank.
func (d *deployment) followPINPage(serial string) {
	a, guide := d.at("a"), readPage(d.t, "tasks/pins.md")
	next := func(text string) string {
		return renamed(withoutPrompts.Replace(guide.next(text)), exampleCard, serial)
	}
	withExampleSerial := strings.NewReplacer(serial, exampleCard).Replace

	a.run(next("systemd-ask-password"))
	guide.shows("pin-change", withExampleSerial(a.run(next("pin change"))))
	a.run(next("mv "))
	restart, info, _ := strings.Cut(next("device info"), "\n")
	a.run(restart)
	guide.shows("pin-info", withExampleSerial(a.repeat(info, `state +ready\nlogged in +yes`)))
	guide.shows("pin-unblock", withExampleSerial(a.run(next("pin unblock"))))
	guide.end()
	d.at("alice").repeat("nodectl device list", `(?s)(\bready\b.*){3}`)
}

// followReportPage runs docs/tasks/device-report.md with a card of machine a that no node uses. The PINs come from the
// files that --blank wrote, instead of prompts.
func (d *deployment) followReportPage(serial string) {
	defer func(narrow bool) { d.narrow = narrow }(d.narrow)
	d.narrow = true
	a, guide := d.at("a"), readPage(d.t, "tasks/device-report.md")
	next := func(text string) string {
		return renamed(strings.TrimSpace(guide.next(text)), exampleCard, serial) +
			" --pin-source file:/etc/keycustodian/device-" + serial + ".pin --so-pin-source file:/media/usb/node-a.so-pin"
	}
	a.run(next("device init"))
	guide.shows("report-enrol", strings.ReplaceAll(a.run(withFewTypes(next("--report"))), serial, exampleCard))
	a.run("grep 'PIN alone' report.md")
	guide.end()
}
