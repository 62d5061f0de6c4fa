package cvc_test

import (
	"crypto/elliptic"
	"os"
	"os/exec"
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/hsm/cvc"
)

func runProgram(t *testing.T, line string) []byte {
	t.Helper()
	words := strings.Fields(line)
	out, err := exec.CommandContext(t.Context(), words[0], words[1:]...).CombinedOutput()
	if err != nil {
		t.Fatalf("%s: %v: %s", line, err, out)
	}
	return out
}

// OpenPACE issues a chain like the vendor's, and OpenSSL signs the statement as the card.
func TestChainsOfOpenPACE(t *testing.T) {
	testtier.Programs(t, "cvc-create", "openssl")
	for curve, bits := range map[string]int{"brainpoolP256r1": 256, "brainpoolP384r1": 384, "brainpoolP512r1": 512} {
		t.Chdir(t.TempDir())
		for _, name := range []string{"root", "issuer", "card"} {
			runProgram(t, "openssl ecparam -genkey -noout -param_enc explicit -outform DER -name "+curve+
				" -out "+name+".key")
		}
		create := func(file, holder, signer, flags string) []byte {
			runProgram(t, "cvc-create --type st --scheme ECDSA_SHA_256 --expires 991231 --chr "+holder+
				" --out-cert "+file+" --sign-with "+signer+".key "+flags)
			return must(os.ReadFile(file))
		}
		root := create("root", vendor.name, "root", "--role cvca")
		second := create("issuer", issuer.name, "root", "--role dv_domestic --sign-as root --key issuer.key")
		first := create("card", card.name, "issuer", "--role terminal --sign-as issuer --key card.key")
		statement := must(newKeyRequest.Request(newKey.sign, card.name, func(digest []byte) ([]byte, error) {
			if err := os.WriteFile("digest", digest, 0o600); err != nil {
				return nil, err
			}
			signature := runProgram(t, "openssl pkeyutl -sign -keyform DER -inkey card.key -in digest")
			return cvc.Plain(&elliptic.CurveParams{BitSize: bits}, signature)
		}))
		if got, err := verifyAll(root, slices.Concat(first, second), statement); err != nil || !isGenuine(got) {
			t.Errorf("%s: %+v, %v", curve, got, err)
		}
		if _, err := cvc.CheckStatement(statement, first); err != nil {
			t.Errorf("%s, without a root: %v", curve, err)
		}
	}
}
