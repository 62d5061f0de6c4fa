package keys_test

import (
	"bytes"
	"crypto"
	"crypto/hmac"
	"crypto/mldsa"
	"errors"
	"testing"
	"testing/synctest"

	circlsign "github.com/cloudflare/circl/sign"
	"github.com/cloudflare/circl/sign/mldsa/mldsa44"
	"github.com/cloudflare/circl/sign/mldsa/mldsa65"
	"github.com/cloudflare/circl/sign/mldsa/mldsa87"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/keys"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// Cloudflare's circl is an independent implementation. Each side verifies what the other signs, under the same seed.
func TestMLDSAAgreesWithCircl(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c, message := nodetest.Start(t, 2), []byte("a message, not its digest")
		schemes := map[hsm.KeyType]circlsign.Scheme{hsm.MLDSA44: mldsa44.Scheme(), hsm.MLDSA65: mldsa65.Scheme(), hsm.MLDSA87: mldsa87.Scheme()}
		for keyType, circl := range schemes {
			plain := clustertest.PlainKey(t, keyType)
			public, private := circl.DeriveKey(plain.Private.(keyblob.MLDSA).Seed)
			clustertest.ImportPlainKey(c, string(keyType), plain)
			key, err := c.Members[1].Key(t.Context(), string(keyType))
			clustertest.Must(t, err)
			first, err := clustertest.Use(t.Context(), c.Members[1].Node, keys.Operation{Key: key.Name(), Verb: node.Sign, Input: message, Here: true})
			clustertest.Must(t, err)
			second, err := key.Sign(nil, message, nil)
			if err != nil || !circl.Verify(public, message, first.Output, nil) || bytes.Equal(first.Output, second) {
				t.Errorf("%s: circl refuses the signature, or it is not hedged: %v", keyType, err)
			}
			for input, valid := range map[string]bool{string(message): true, "another": false} {
				used, err := clustertest.Use(t.Context(), c.Members[1].Node,
					keys.Operation{Key: key.Name(), Verb: node.Verify, Input: []byte(input), Signature: circl.Sign(private, message, nil)})
				if err != nil || used.Valid != valid {
					t.Errorf("%s: circl's signature is valid for %q: %v, %v", keyType, input, used.Valid, err)
				}
			}
			for _, options := range []crypto.SignerOpts{crypto.SHA256, &mldsa.Options{Context: "x"}} {
				if _, err := key.Sign(nil, make([]byte, 32), options); err == nil {
					t.Errorf("%s signs with %v", keyType, options)
				}
			}
			hashed := api.SignRequest{Key: key.Name(), Hash: api.SHA256, Inputs: [][]byte{make([]byte, 32)}}
			if _, err := c.Members[1].Client().KeySign(t.Context(), hashed); !errors.Is(err, fsm.BadRequest) {
				t.Errorf("%s with a hash: %v", keyType, err)
			}
		}
	})
}

func TestHMACKeys(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c, message := nodetest.Start(t, 2), []byte("message")
		for keyType, own := range map[hsm.KeyType]crypto.Hash{hsm.HMAC256: crypto.SHA256, hsm.HMAC384: crypto.SHA384, hsm.HMAC512: crypto.SHA512} {
			plain := clustertest.PlainKey(t, keyType)
			clustertest.ImportPlainKey(c, string(keyType), plain)
			use := keys.Operation{Key: string(keyType), Verb: node.MAC, Input: message, Here: true}
			for asked, hash := range map[crypto.Hash]crypto.Hash{0: own, crypto.SHA256: crypto.SHA256, crypto.SHA512: crypto.SHA512} {
				want := hmac.New(hash.New, plain.Private.(keyblob.HMAC).Key)
				want.Write(message)
				use.Hash = asked
				if used, err := clustertest.Use(t.Context(), c.Members[1].Node, use); err != nil || !bytes.Equal(used.Output, want.Sum(nil)) {
					t.Errorf("%s with %v: %x, %v", keyType, asked, used.Output, err)
				}
			}
		}
		m := c.Members[0]
		_, err := m.CreateKey(t.Context(), node.KeySpec{Name: "aes", Type: hsm.AES256})
		clustertest.Must(t, err)
		for _, refused := range []keys.Operation{
			{Key: "hmac-256", Verb: node.MAC, Hash: crypto.SHA1},
			{Key: "hmac-256", Verb: node.Sign, Hash: crypto.SHA256, Scheme: hsm.HMAC},
			{Key: "hmac-256", Verb: node.Encrypt},
			{Key: "aes", Verb: node.MAC, Hash: crypto.SHA256},
		} {
			if used, err := clustertest.Use(t.Context(), m.Node, refused); !errors.As(err, new(*fsm.Error)) {
				t.Errorf("%+v: %x, %v", refused, used.Output, err)
			}
		}
	})
}
