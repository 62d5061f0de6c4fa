package transit_test

import (
	"context"
	"crypto/aes"
	"crypto/cipher"
	"testing"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/custodian"
	"github.com/keycustodian/keycustodian/node/transit"
)

// stub is a custodian whose AES keys are known: version N of each is 32 times the byte N.
type stub struct{ noCluster }

func (stub) Decrypt(_ context.Context, ref string, ciphertext, additional []byte) ([]byte, error) {
	_, version, _ := custodian.ParseRef(ref)
	key := make([]byte, 32)
	for i := range key {
		key[i] = byte(version)
	}
	block, _ := aes.NewCipher(key)
	gcm, _ := cipher.NewGCMWithRandomNonce(block)
	return gcm.Open(nil, nil, ciphertext, additional)
}

func (stub) Key(context.Context, string) (api.Key, error) {
	return api.Key{}, &api.Error{Code: api.CodeNotFound}
}

// Ciphertexts that testdata/ciphertext.py made as docs/format.md describes can be read.
func TestFormat(t *testing.T) {
	s := &served{TB: t, Handler: transit.New(transit.Config{Custodian: stub{}})}
	for additional, sealed := range map[string]string{
		"":      "vault:v1:oaGhoaGhoaGhoaGhFYqzApZ4DOU7rQvgdTs+TJgOgMtRzmx3",
		"row 7": "vault:v12:oqKioqKioqKioqKi1YgLyPrHPmCiewCAC+8DVAaHuggGh6AI",
	} {
		if got := s.must("PUT db/decrypt/app", object("ciphertext", sealed, "associated_data", b64(additional))); got["plaintext"] != b64("a secret") {
			t.Errorf("%s: %v", sealed, got)
		}
	}
	const bound = "vault:v1:WithContext1o6Ojo6Ojo6Ojo6OjN9to8RC+TftsyJMVHd+EWR0sdMqL6Der"
	if !s.opens(bound, "tenant", "row 7") {
		t.Errorf("%s does not decrypt", bound)
	}
}
