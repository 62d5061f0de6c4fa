package keyread

import (
	"bytes"
	"crypto/cipher"
	"crypto/des"
	"crypto/x509/pkix"
	"encoding/asn1"
	"fmt"
	"os/exec"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/dev/testtier"
)

// The comparison uses so many salts that it covers the whole table of RC2.
func TestLegacyPartsDecryptAsInOpenSSL(t *testing.T) {
	testtier.Programs(t, "openssl")
	t.Parallel()
	openssl := func(input []byte, line string) []byte {
		c := exec.Command("openssl", strings.Fields(line)...)
		c.Stdin = bytes.NewReader(input)
		out, err := c.Output()
		if err != nil {
			t.Fatalf("%s: %v", line, err)
		}
		return out
	}
	key := openssl(nil, "genpkey -algorithm ed25519 -outform DER")
	for _, scheme := range []string{"3DES", "RC2-128", "RC2-40"} {
		for i := range 6 {
			passphrase := strings.Repeat("sécret-", i)
			var sealed struct {
				Scheme pkix.AlgorithmIdentifier
				Bytes  []byte
			}
			_, err := asn1.Unmarshal(openssl(key, fmt.Sprintf("pkcs8 -topk8 -provider legacy -provider default "+
				"-inform DER -outform DER -v1 PBE-SHA1-%s -passout pass:%s", scheme, passphrase)), &sealed)
			contents := encryptedPart{Scheme: sealed.Scheme, Sealed: sealed.Bytes}.decryptLegacy(passphrase)
			if err != nil || len(contents) == 0 || !bytes.HasPrefix(contents[0], key) {
				t.Errorf("%s with passphrase %d is not decrypted: %v", scheme, i, err)
			}
		}
	}
}

// sealedWith3DES encrypts content with one round of derivation.
func sealedWith3DES(content, salt, password []byte) asn1.RawValue {
	content = append(content, make([]byte, 8-len(content)%8)...)
	block, _ := des.NewTripleDESCipher(deriveLegacy(1, salt, password, 1, 24))
	cipher.NewCBCEncrypter(block, deriveLegacy(2, salt, password, 1, 8)).CryptBlocks(content, content)
	return asn1.RawValue{Class: asn1.ClassContextSpecific, Bytes: content}
}
