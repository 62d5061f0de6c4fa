package pkcs11

import (
	"bytes"
	"encoding/pem"
	"os"
	"testing"

	"github.com/keycustodian/keycustodian/internal/pki/certs"
)

func TestACertificateWithACompressedPointBelongsToItsKey(t *testing.T) {
	content, err := os.ReadFile("../../../internal/keys/publickey/testdata/P-256.pem")
	if err != nil {
		t.Fatal(err)
	}
	usual, _ := pem.Decode(content)
	found, err := certs.Decode(content)
	if err != nil || len(found) != 1 || !bytes.Equal(found[0].RawSubjectPublicKeyInfo, usual.Bytes) {
		t.Errorf("%d certificates, %v", len(found), err)
	}
}
