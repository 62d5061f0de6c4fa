package e2e

import (
	"regexp"
	"testing"

	"github.com/keycustodian/keycustodian/internal/dev/testtier"
)

// loadedOn matches the nodes whose devices have loaded a key version so far.
const loadedOn = `, on [a-c]\b(?:, [a-c]\b)*`

// The operators of docs/getting-started/deploy.md follow the pages on keys, certificates, imports and exports.
func TestKeyPages(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	d := deploy(t)
	d.narrow = true
	d.followKeysPage()
	d.followCertificatesPage()
	d.followImportPage()
	d.followVaultImportPage()
	d.followExportPage()
}

func (d *deployment) followKeysPage() {
	alice, guide := d.at("alice"), readPage(d.t, "tasks/keys.md")
	guide.shows("keys-create", alice.run(guide.next("key create")))
	alice.run("echo a secret > secret.txt")
	guide.shows("keys-encrypt", alice.run(guide.next("key encrypt")))
	guide.shows("keys-rotate", alice.run(guide.next("key rotate")))
	alice.run(guide.next("key decrypt"))
	guide.shows("keys-schedule", alice.run(guide.next("key schedule")))
	guide.showsSettled("keys-last-use", alice, guide.next("key show"), `last used.*\(decrypt`)
	guide.shows("keys-delete", alice.run(guide.next("key delete")), loadedOn)

	alice.run("nodectl key decrypt db/orders --in secret-2.enc | cmp - secret.txt")
	alice.repeat("nodectl key decrypt db/orders@1 --in secret.enc", "is pending deletion")
	guide.showsSettled("keys-status", alice, guide.next("cluster status"), `still\s+being\s+requested`)
	guide.end()
}

func (d *deployment) followCertificatesPage() {
	alice, guide := d.at("alice"), readPage(d.t, "tasks/certificates.md")
	alice.run(guide.next("key csr"))
	alice.run(`openssl req -x509 -newkey ec -pkeyopt group:P-256 -noenc -keyout ca.key -subj /CN=CA -days 900 -out issuing-ca.crt
openssl x509 -req -in www.csr -copy_extensions copy -CA issuing-ca.crt -CAkey ca.key -days 90 -out www.crt`)
	guide.shows("certificates-set", alice.run(guide.next("certificate set")))
	guide.shows("certificates-verify", alice.run(guide.next("openssl verify")))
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
	request := alice.start(guide.next("release.p12")).await(regexp.MustCompile(`waiting for approvals`))
	approve := guide.next("approve ID")
	review := bob.run(approve)
	const receiver = `(?:sent|go) to [a-c]\b`
	guide.shows("import-request", request.wait(), receiver)
	guide.shows("import-approve", review, receiver)
	guide.shows("import-show", alice.run(guide.next("key show")))
	guide.end()

	const importAES = "nodectl key import db/2019 key.hex --type aes-256 --usage encrypt,decrypt --wait"
	alice.start(importAES).approvedBy(bob, approve)
}

func (d *deployment) followVaultImportPage() {
	guide := readPage(d.t, "tasks/vault-key-import.md")
	request := d.at("alice").start(vaultStub + guide.next("vault write"))
	guide.shows("vault-import", request.approvedBy(d.at("bob"), "nodectl approve ID"))
	guide.end()
}

// followExportPage exports the key that followImportPage has imported.
func (d *deployment) followExportPage() {
	guide := readPage(d.t, "tasks/key-export.md")
	request := d.at("alice").start(guide.next("key export"))
	guide.shows("import-export", request.approvedBy(d.at("bob"), "nodectl approve ID"))
	guide.next("--unwrap-key") // TestACardsOwnerMovesInAndOut unwraps keys with a card
	guide.end()
}
