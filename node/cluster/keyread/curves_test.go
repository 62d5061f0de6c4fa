package keyread

import (
	"bytes"
	"math/rand/v2"
	"os/exec"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/client/callerkey"
)

func TestOpenSSLKeysOnGenericCurves(t *testing.T) {
	testtier.Programs(t, "openssl")
	t.Parallel()
	dir, options := t.TempDir(), with("", "wrong", "right")
	openssl := func(args string) []byte {
		command := exec.Command("openssl", strings.Fields(args)...)
		command.Dir = dir
		out, err := command.Output()
		if err != nil {
			t.Fatalf("openssl %s: %v", args, err)
		}
		return out
	}
	for _, curve := range []string{"P-192", "brainpoolP256r1", "brainpoolP384r1", "brainpoolP512r1", "secp256k1"} {
		openssl("req -x509 -noenc -keyout key -out crt -subj /CN=x -newkey ec -pkeyopt ec_paramgen_curve:" + curve)
		openssl("pkcs12 -export -inkey key -in crt -passout pass:right -out p12")
		public := openssl("pkey -in key -pubout -outform DER")
		for args, format := range map[string]string{
			"pkey -in key": "PKCS #8",
			"pkey -in key -aes256 -passout pass:right":                     "encrypted PKCS #8",
			"ec -in key -no_public -outform DER":                           "SEC 1",
			"ec -in key -conv_form compressed -aes256 -passout pass:right": "SEC 1",
			"pkcs12 -nodes -in p12 -passin pass:right":                     "PKCS #8",
		} {
			content := openssl(args)
			f, err := Read(content, options)
			if err != nil || f.Format != format || !bytes.Equal(f.Keys[0].Public, public) {
				t.Fatalf("%s, %s: %v", curve, args, err)
			}
			if strings.HasPrefix(args, "pkcs12") && len(f.Certificates) != 1 {
				t.Errorf("%s: the certificate is lost", curve)
			}
			if _, err := callerkey.Parse(content, options.Passphrases); err == nil {
				t.Errorf("%s, %s: accepted as a caller's key", curve, args)
			}
		}
		for _, flag := range []string{"", "-legacy"} {
			_, err := Read(openssl("pkcs12 -export -inkey key -in crt -passout pass:right "+flag), options)
			if err == nil || !strings.Contains(err.Error(), "openssl pkcs12 -nodes") {
				t.Errorf("%s, PKCS #12 %s: %v", curve, flag, err)
			}
		}
	}
}

// secp256k1SEC1 returns a key in SEC 1 with a scalar of 32 equal bytes.
func secp256k1SEC1(fill byte) []byte {
	scalar := string(bytes.Repeat([]byte{fill}, 32))
	return []byte("\x30\x2e\x02\x01\x01\x04\x20" + scalar + "\xa0\x07\x06\x05\x2b\x81\x04\x00\x0a")
}

func TestDamagedKeysOnGenericCurves(t *testing.T) {
	for _, fill := range []byte{0, 0xff} {
		_, err := Read(secp256k1SEC1(fill), with(""))
		if err == nil || !strings.Contains(err.Error(), "cannot parse the ecdsa-secp256k1 private key") {
			t.Errorf("a scalar of %#x bytes: %v", fill, err)
		}
	}
	random := rand.New(rand.NewPCG(1, 1))
	for i := range secp256k1SEC1(1) {
		der := secp256k1SEC1(1)
		der[i] ^= 1 << random.IntN(8)
		_, err := Read(der, with(hsm.ECDSASecp256k1))
		const tagLength = 40 // encoding/asn1 ignores the length of an explicit tag
		if inScalar := i >= 7 && i < 39; (err == nil) != inScalar && i != tagLength {
			t.Errorf("a change in byte %d: %v", i, err)
		}
	}
}
