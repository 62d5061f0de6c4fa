package e2e

import (
	"regexp"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/dev/testtier"
)

// The operators of docs/getting-started/deploy.md follow the pages on keys, certificates, imports and exports.
func TestKeyPages(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	d := deploy(t)
	d.narrow = true
	d.followKeysPage()
	d.followImportPage()
	d.followVaultImportPage()
}

func (d *deployment) followKeysPage() {
	alice, guide, r := d.at("alice"), readPage(d.t, "tasks/keys.md"), &repair{deployment: d}
	alice.run(guide.next("key create"))
	alice.run("echo a secret > secret.txt")
	r.says(alice.run(guide.next("key encrypt")), "encrypted with db/orders@1")
	r.says(alice.run(guide.next("key rotate")), "version 2")
	alice.run(guide.next("key decrypt"))
	r.says(alice.run(guide.next("key schedule")), "every 30 days")
	alice.repeat(guide.next("key show"), `last used.*\(decrypt`)
	deletion := alice.start(guide.next("key delete")).approvedBy(d.at("bob"), "nodectl approve ID")
	r.says(deletion, "type yes", "pending deletion", "nodectl key undelete db/orders@1")

	alice.run("nodectl key decrypt db/orders --in secret-2.enc | cmp - secret.txt")
	alice.repeat("nodectl key decrypt db/orders@1 --in secret.enc", "is pending deletion")
	alice.repeat("nodectl cluster status", `still\s+being\s+requested`)

	alice.run(guide.next("key csr"))
	alice.run(`openssl req -x509 -newkey ec -pkeyopt group:P-256 -noenc -keyout ca.key -subj /CN=CA -days 900 -out issuing-ca.crt
openssl x509 -req -in www.csr -copy_extensions copy -CA issuing-ca.crt -CAkey ca.key -days 90 -out www.crt`)
	r.says(alice.run(guide.next("certificate set")), "and 1 issuer")
	alice.run("openssl verify -CAfile issuing-ca.crt -partial_chain -verify_hostname www.example.org fullchain.pem")
	guide.end()
}

// vaultStub defines a shell function that stands in for Vault, and exports a key with one version.
const vaultStub = `vault() {
	[ "$1" = write ] || printf '{"data": {"name": "orders", "type": "aes256-gcm96", "keys": {"1": "%s"}}}' $(openssl rand -base64 32)
}
`

func (d *deployment) followImportPage() {
	alice, bob, guide := d.at("alice"), d.at("bob"), readPage(d.t, "tasks/key-import.md")
	alice.run(`openssl req -x509 -newkey ec -pkeyopt group:P-256 -noenc -keyout old.pem -subj /CN=Release -days 9000 -out old.crt
openssl pkcs12 -export -inkey old.pem -in old.crt -out release.p12 -passout 'pass:` + alice.passphrase() + `'
openssl rand -hex 32 > key.hex`)
	r := &repair{deployment: d}
	const approve = "nodectl approve ID"
	request := alice.start(guide.next("release.p12")).await(regexp.MustCompile(`waiting for approvals`))
	r.says(bob.run(approve), "android/release, ecdsa-p256", "who knows the keys")
	r.says(request.wait(), "no DKEK share is released", "key-import: success")
	alice.repeat("nodectl key show android/release", `(?s)enabled.*imported.*certificate\s+until`)

	guide.next("meter.p12")  // needs a node with hardware
	guide.next("--wrap-key") // needs a card
	r.says(alice.start(guide.next("key export")).approvedBy(bob, approve), "wrote release.key: android/release@1")
	guide.next("--unwrap-key") // TestACardsOwnerMovesInAndOut unwraps keys with a card
	guide.end()

	const importAES = "nodectl key import db/2019 key.hex --type aes-256 --encoding hex --usage encrypt,decrypt --wait"
	alice.start(importAES).approvedBy(bob, approve)
}

func (d *deployment) followVaultImportPage() {
	commands := readPage(d.t, "integration/move-from-vault.md").find("vault write")
	request := d.at("alice").start(vaultStub + renamed(commands, "invoices", "orders"))
	output := request.approvedBy(d.at("bob"), "nodectl approve ID")
	if !strings.Contains(output, "name       transit/orders\n") || !strings.Contains(output, "type       aes-256\n") {
		d.t.Errorf("the import does not show the key:\n%s", output)
	}
}
