//go:build pkcs11 && linux

package e2e

import (
	"slices"
	"testing"

	"github.com/keycustodian/keycustodian/dev/testtier"
)

// A sole operator with one node and one card follows the section "A cluster of one node" of docs/tasks/rekey.md.
func TestRekeyOfOneCard(t *testing.T) {
	testtier.Root(t)
	testtier.Programs(t, "pcscd", "openssl")
	t.Parallel()
	a, guide := newSite(t).at("a"), readPage(t, "tasks/rekey.md")
	guide.blocks = slices.DeleteFunc(guide.blocks, func(b *block) bool { return !isForRekeyOfOneNode(b) })
	a.cardReaders(1)()
	a.run(`nodectl person new sam --no-passphrase
nodectl device enroll --types ecdsa-p256 --blank --config /etc/keycustodian/config.yaml --so-pin-source file:/media/usb/a.so-pin
nodectl node setup --name a --listen 10.0.0.1:7400 --seal-copy /media/usb --operator sam.person \
    --so-pin-source file:/media/usb/a.so-pin --scratch memory`)
	a.run(`export NODECTL_CLUSTER=cluster.json NODECTL_KEY=sam.pem
nodectl cluster setup CODE-A sam.person
nodectl key create release --type ecdsa-p256
nodectl key public release > release.pub`)

	a.run(guide.next("so-pin"))
	a.run("mkdir away && mv sam-*.escrow away")
	a.repeat("nodectl cluster change --rekey sam.person --accept-outage --dry-run", `no\s+file\s+with\s+the\s+check`)
	a.run("mv away/*.escrow . && rmdir away")
	a.run(guide.next("--accept-outage"))
	guide.end()
	a.run("nodectl cluster change --retire")

	a.repeat("nodectl dkek status", `rekey +done`)
	a.run("nodectl cluster backup inspect . --escrow . --identity sam.key")
	a.run("nodectl key sign release --in sam.person --out sig")
	a.run("openssl dgst -sha256 -verify release.pub -signature sig sam.person")
}
