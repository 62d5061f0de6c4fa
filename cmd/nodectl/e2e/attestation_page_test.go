//go:build pkcs11 && linux

package e2e

import (
	"os"
	"strings"

	"github.com/keycustodian/keycustodian/hsm/applet"
)

// followAttestationPage runs docs/tasks/attestation.md. Node a must have the emulated card with this serial number.
func (d *deployment) followAttestationPage(serial string) {
	defer func(narrow bool) { d.narrow = narrow }(d.narrow)
	d.narrow = true
	alice, auditor, guide := d.at("alice"), d.at("auditor"), readPage(d.t, "tasks/attestation.md")
	for _, p := range []*place{alice, auditor} {
		d.must(os.WriteFile(p.path("DESRCACC100001"), applet.TestRoot(), 0o600))
	}
	withExampleSerial := strings.NewReplacer(serial, "UTEMU49556A").Replace

	alice.run(strings.Replace(guide.next("key create"), "10.0.0.1:7400", d.at("a").node.Addr, 1))
	guide.shows("attestation-verify", withExampleSerial(alice.repeat(guide.next("--out"), `result +verified`)))
	alice.run("nodectl key certificate sign tables-2026 --self --subject CN=tables --valid-for 365d --out tables.crt")
	alice.carry(auditor, "tables.json", "tables.crt")
	guide.shows("attestation-audit", withExampleSerial(auditor.run(guide.next("--bundle"))))
	guide.end()
}
