//go:build pkcs11 && linux

package e2e

import (
	"os"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/dev/testtier"
)

// The routes for cards in docs/repair/repair-device.md and docs/repair/restore.md. The commands differ from
// those of the pages in that they enrol only one key type.
func TestCardsAreReplacedAndRestored(t *testing.T) {
	testtier.Root(t)
	testtier.Programs(t, "pcscd")
	t.Parallel()
	const enrol, enrolOneType = "device enroll", "device enroll --types ecdsa-p256"
	d := deploy(t)
	alice := d.at("alice")
	wantReady := func(serial string) {
		t.Helper()
		alice.repeat("nodectl device list", serial+`.*\bready\b`)
	}
	replace := func(name, serial string) {
		t.Helper()
		r := &repair{d, readPage(t, "repair/repair-device.md")}
		edit := strings.NewReplacer(enrol, enrolOneType, "b-new", serial)
		next := func(text string) string { return renamed(edit.Replace(r.page.next(text)), "b", name) }
		r.paste(next("--blank"))
		// device replace mentions the old device only once the restarted node has reported its new one.
		alice.repeat("nodectl cluster status", `last\s+used\s+by\s+`+name)
		alice.start(next("device replace")).approvedBy(d.at("bob"), "nodectl approve ID")
		r.paste(next("device info"))
		r.paste(next("device retire"))
		r.page.end()
		r.allRetired()
		wantReady(serial)
	}

	// Cards replace the software devices of a and b. Then b's card breaks, and both check new shares in memory.
	serial, _ := d.at("a").cardReaders(1)()
	replace("a", serial)
	plug := d.at("b").cardReaders(3)
	broken, pull := plug()
	replace("b", broken)
	pull()
	serial, _ = plug()
	replace("b", serial)
	alice.repeat("nodectl device info --node b", `(?s)state +ready\n.*keys +1 of 1`)
	for _, name := range []string{"a", "b"} {
		d.at(name).run("echo 'scratch: memory' >> /etc/keycustodian/config.yaml\nsystemctl restart keycustodian")
	}
	alice.repeat(`rm -f custodians.backup; nodectl cluster backup --out custodians.backup
nodectl node commands --from custodians.backup 127.0.0.1 127.0.0.2 127.0.0.3`, "(?s)--scratch memory.*--scratch memory")

	r := d.onNewMachines("a", "b", "c")
	r.appSigns()
	for _, name := range r.machines {
		d.at(name).destroy()
	}
	cardOfA, _ := d.at("a").cardReaders(1)()
	cardOfB, _ := d.at("b").cardReaders(1)()
	r.edits = []string{enrol, enrolOneType}
	r.copyBackups(r.page)
	r.prepareMachines()
	for _, name := range []string{"a", "b"} { // the script is repeated if a later machine fails
		command, err := os.ReadFile(d.at(name).path("command"))
		d.must(err)
		d.at(name).run(strings.NewReplacer(r.edits...).Replace(string(command)))
	}
	r.restoreFromBackup()
	wantReady(cardOfA)
	wantReady(cardOfB)
	r.says(d.at("b").run("grep ^scratch: /etc/keycustodian/config.yaml"), "memory")
}
