package keys_test

import (
	"bytes"
	"errors"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/hsmtest"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// Everything that can be encrypted can be decrypted, up to the longest accepted input: in
// Go, over HTTP and through another node.
func TestTheLongestPlaintextComesBack(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 2, nodetest.Options{Policy: fsm.Policy{Copies: 2}})
		m := f.Follower()
		f.Create(m, "k", hsm.AES256)
		b := clustertest.NewBrowser(t, f.Cluster, f.Operators[0].Key)
		for _, name := range []string{"here", "one hop away"} {
			if name != "here" {
				m.Device.Plan(hsmtest.Plan{Times: -1, Err: &hsm.Error{Op: "any", Device: "test", Err: hsm.ErrGone}})
			}
			plaintext, additional := bytes.Repeat([]byte{7}, api.MaxMessage), bytes.Repeat([]byte{8}, 1000)
			encrypted, err := m.Encrypt(t.Context(), "k", plaintext, additional)
			sealed := encrypted.Ciphertext
			if err != nil || len(sealed) != api.MaxCiphertext {
				t.Fatalf("%s: %d bytes, %v", name, len(sealed), err)
			}
			if opened, err := m.Decrypt(t.Context(), "k", sealed, additional); err != nil || !bytes.Equal(opened, plaintext) {
				t.Errorf("%s: %d bytes, %v", name, len(opened), err)
			}
			opened := clustertest.Decode[api.DecryptResponse](t,
				b.Post(m, "/v1/key/decrypt", api.DecryptRequest{Key: "k", Ciphertext: sealed, Additional: additional}))
			if !bytes.Equal(opened.Plaintext, plaintext) {
				t.Errorf("%s, over HTTP: %d bytes", name, len(opened.Plaintext))
			}
			if _, err := m.Encrypt(t.Context(), "k", append(plaintext, 7), nil); !errors.Is(err, &api.Error{Code: api.CodeTooLarge}) {
				t.Errorf("%s: one byte more: %v", name, err)
			}
			clustertest.WantCode(t, b.Post(m, "/v1/key/decrypt", api.DecryptRequest{Key: "k", Ciphertext: append(sealed, 7)}), api.CodeTooLarge)
			clustertest.WantCode(t, b.Post(m, "/v1/key/encrypt", api.EncryptRequest{Key: "k", Plaintext: append(plaintext, 7)}), api.CodeTooLarge)
		}
	})
}
