//go:build pkcs11 && linux

package e2e

import (
	"os"
	"strings"

	"github.com/keycustodian/keycustodian/hsm/applet"
)

// followAttestationPage runs docs/tasks/attestation.md. Node a must have the emulated card with this serial number.
func (d *deployment) followAttestationPage(serial string) {
	alice, auditor, guide := d.at("alice"), d.at("auditor"), readPage(d.t, "tasks/attestation.md")
	for _, p := range []*place{alice, auditor} {
		d.must(os.WriteFile(p.path("DESRCACC100001"), applet.TestRoot(), 0o600))
	}

	alice.run(strings.Replace(guide.next("key create"), "10.0.0.1:7400", d.at("a").node.Addr, 1))
	alice.repeat(guide.next("--out"), `(?s)result +verified.*card +`+serial+`.*root SHA-256.*proves +nothing`)
	alice.run("nodectl key certificate sign tables-2026 --self --subject CN=tables --valid-for 365d --out tables.crt")
	alice.carry(auditor, "tables.json", "tables.crt")
	auditor.repeat(guide.next("--bundle"), `(?s)result +verified.*--public +matches.*card +`+serial)
	guide.end()
}
