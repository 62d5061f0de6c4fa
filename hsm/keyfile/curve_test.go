package keyfile_test

import (
	"crypto/ecdsa"
	"crypto/rand"
	"testing"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/hsm/keyfile"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
)

// A file identifies its curve only by a certificate. Without one, the NIST curve of its size is assumed.
func TestCurveOfAFile(t *testing.T) {
	assumed := map[int]hsm.KeyType{256: hsm.ECDSAP256, 384: hsm.ECDSAP384}
	for _, curve := range keytype.Curves() {
		keyType, private := hsm.KeyType(keytype.ByCurve(curve).Name), must(ecdsa.GenerateKey(curve, rand.Reader))(t)
		key := keyfile.Key{Blob: wrap(t, keyblob.EC{Key: private}), Type: keyType, Public: private.Public()}
		sign := func(digest []byte) ([]byte, error) { return ecdsa.SignASN1(rand.Reader, private, digest) }
		content := must(keyfile.Write(key, sign))(t)
		whole := must(keyfile.Read(content))(t)
		if whole.Type != keyType || !same(whole.Public, key.Public) {
			t.Errorf("%s is read as %s", keyType, whole.Type)
		}
		file := must(keyblob.ParseFile(content))(t)
		file.Certificate = nil
		sized := must(keyfile.Read(must(file.Bytes())(t)))(t)
		if want, shared := assumed[keyType.Bits()]; sized.CurveAssumed != shared || (shared && sized.Type != want) {
			t.Errorf("%s without a certificate: type %s, assumed: %v", keyType, sized.Type, sized.CurveAssumed)
		}
		for _, other := range hsm.KeyTypes() {
			sameSize := other.Family() == hsm.FamilyEC && other.Bits() == keyType.Bits()
			if whole.MayHold(other) != (other == keyType) || sized.MayHold(other) != sameSize {
				t.Errorf("a file of %s: MayHold(%s) is wrong", keyType, other)
			}
		}
	}
}
