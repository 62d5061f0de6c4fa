package e2e

import (
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/internal/dev/testtier"
)

// efiBinary is a PE file, so both sbsign and osslsigncode can sign it.
const efiBinary = "/usr/lib/systemd/boot/efi/linux*.efi.stub"

// codeSigningSetup creates the files to sign, and a client that can only sign.
const codeSigningSetup = `
trap 'gpgconf --kill all; kill $(jobs -p) || true' EXIT
set -- ` + efiBinary + `
cp "$1" app.exe
cp "$1" boot.efi
date > Release
jar cf app.jar Release
mkdir update
head -c 16384 /dev/urandom > update/root.img
printf '[update]\ncompatible=example\n[bundle]\nformat=verity\n[image.rootfs]\nfilename=root.img\n' \
	> update/manifest.raucm
nodectl client new --out build.pem
nodectl client add --name build --public build.pem.pub --role user --prefix app/ --verbs list,sign
operator=$NODECTL_KEY

approve_next() {
	export NODECTL_KEY=$operator
	until id=$(nodectl ceremony list --mine -o json | jq -er '.ceremonies[0].id'); do sleep 0.2; done
	nodectl approve "$id" --yes
}
`

// TestCodeSigningPage runs each recipe, which verifies its own signature, three times: with a new key, after a rotation
// to a version without a certificate, and with the certified new version under an approval rule.
func TestCodeSigningPage(t *testing.T) {
	testtier.Programs(t, "bash", "jq", "osslsigncode", "sbsign", "sbverify", "rauc", "mksquashfs", "jar", "jarsigner",
		"keytool", "gpg", "gpgv", "gpg-agent", "gnupg-pkcs11-scd")
	testtier.Files(t, efiBinary, "/usr/lib/*/pkcs11/p11-kit-client.so", "/usr/lib/*/engines-3/pkcs11.so")
	t.Parallel()
	const (
		asClient   = "NODECTL_KEY=$PWD/build.pem"
		asOperator = "NODECTL_KEY=$operator"
		clean      = "rm -f ./*-signed.* update.raucb InRelease"
	)
	page := readPage(t, "integration/code-signing.md")
	java, gpgKey, gpgSign := page.find("jarsigner"), page.find("--generate-key"), page.find("--clearsign")
	var sign, recordedSign string
	for _, tool := range []string{"osslsigncode", "sbsign", "rauc bundle", "jarsigner"} {
		sign += page.find(tool)
		recordedSign += page.recordIfShown(page.find(tool))
	}
	script := []string{
		codeSigningSetup, page.next("key create"), page.next("export PKCS11_MODULE_PATH"),
		asClient, recordedSign, page.next("--card-status"), gpgKey, page.recordIfShown(gpgSign), clean,

		asOperator, page.next("key rotate"),
		asClient, sign, "gpgconf --kill all", gpgSign, clean,

		asOperator, page.next("code-2.crt"),
		asClient, renamed(java, "app/code", "app/code@1"), page.next("KEY="),
		"gpgconf --kill all; gpg --card-status", gpgSign, renamed(gpgKey, "Example", "Example2"),

		asOperator, "nodectl key rule set app/code --approvals 1 --approvers alice --wait",
		asClient, "approve_next &", page.next("agent --wait"), "wait $!", clean,
		"approve_next &", page.next("key request"), "wait $!", sign, renamed(gpgSign, "Example", "Example2"),
	}
	m := newPrograms(t, proctest.StartCluster(t, 1))
	output := m.run(t, strings.Join(script, "\n"), func(string) {})
	for message, want := range map[string]int{
		"\nSignature verification: ok": 3, "\nSignature verification OK": 4, "Verified inline signature": 3,
		"\njar verified.": 4, "gpgv: Good signature": 4,
	} {
		if got := strings.Count(output, message); got != want && !t.Failed() {
			t.Errorf("%q appears %d times, want %d:\n%s", message, got, want, output)
		}
	}
	page.shows("signing-windows", m.recorded(page, "osslsigncode"))
	page.shows("signing-efi", m.recorded(page, "sbsign"))
	page.shows("signing-rauc", m.recorded(page, "rauc bundle"), `rauc-Message: \S+`)
	page.shows("signing-java", m.recorded(page, "jarsigner"))
	page.shows("signing-gnupg", m.recorded(page, "--clearsign"))
	page.end()
}
