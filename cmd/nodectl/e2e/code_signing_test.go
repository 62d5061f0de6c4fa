package e2e

import (
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/testtier"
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

// The commands that the page describes only in words.
const (
	verifyBinaries = `osslsigncode verify -CAfile code.crt -in app-signed.exe
sbverify --cert code.crt boot-signed.efi
cat > system.conf <<END
[system]
compatible=example
bootloader=noop
[keyring]
path=code.crt
check-purpose=codesign
END
rauc --conf system.conf info update.raucb
`
	// jarsigner -verify also succeeds for an unsigned archive.
	verifyArchive = `rm -f code-trust.p12
keytool -importcert -noprompt -keystore code-trust.p12 -storepass changeit -alias code -file code.crt
jarsigner -verify -strict -keystore code-trust.p12 -storepass changeit app-signed.jar code | grep -x 'jar verified.'
`
	gpgSign = `gpg --batch --local-user =Example --clearsign --output InRelease Release
gpgv --keyring ./repository.gpg InRelease
`
	certifySecondVersion = `nodectl key certificate sign app/code@2 --self --subject CN=Example2 --for code --valid-for 365d --out code-2.crt
`
	signAfterApproval = `nodectl agent --wait --reason "version 1.4" -- \
    sbsign --engine pkcs11 --key "$KEY" --cert code.crt --output boot-signed.efi boot.efi
sbverify --cert code.crt boot-signed.efi
`
)

// TestCodeSigningPage runs each recipe and verifies its signature three times: with a new key, after a rotation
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
	page := readPage(t, "integration/agent-pkcs11.md")
	module, _, _ := strings.Cut(page.find("export MODULE="), "\n")
	java, gpgKey := page.find("jarsigner")+verifyArchive, page.find("--generate-key")
	sign := page.find("osslsigncode") + verifyBinaries + java
	script := []string{
		codeSigningSetup, module, page.find("key create app/code"), page.find("export PKCS11_MODULE_PATH"),
		asClient, sign, page.find("--card-status"), gpgKey, gpgSign, clean,

		asOperator, "nodectl key rotate app/code",
		asClient, sign, "gpgconf --kill all", gpgSign, clean,

		asOperator, certifySecondVersion,
		asClient, renamed(java, "app/code", "app/code@1"), "KEY='pkcs11:id=app%2Fcode%402'; cp code-2.crt code.crt",
		"gpgconf --kill all; gpg --card-status", gpgSign, renamed(gpgKey, "Example", "Example2"),

		asOperator, "nodectl key rule set app/code --approvals 1 --approvers alice --wait",
		asClient, "approve_next &", signAfterApproval, "wait $!", clean,
		"approve_next &", `nodectl key request app/code@2 --count 5 --reason "version 1.4" --wait`, "wait $!",
		sign, renamed(gpgSign, "Example", "Example2"),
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
}
