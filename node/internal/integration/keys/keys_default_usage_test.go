package keys_test

import (
	"crypto/ecdh"
	"crypto/rand"
	"crypto/x509"
	"errors"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/keys"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// By default, a key can sign but not derive shared secrets.
func TestAKeyAgreesOnlyIfTold(t *testing.T) {
	t.Parallel()
	peer, err := ecdh.P256().GenerateKey(rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	public, err := x509.MarshalPKIXPublicKey(peer.PublicKey())
	if err != nil {
		t.Fatal(err)
	}
	synctest.Test(t, func(t *testing.T) {
		m := nodetest.Start(t, 1).Members[0]
		for name, usage := range map[string]fsm.Verbs{"usual": 0, "told": fsm.Derive} {
			if _, err := m.CreateKey(t.Context(), node.KeySpec{Name: name, Type: hsm.ECDSAP256, Usage: usage}); err != nil {
				t.Fatal(err)
			}
		}
		if row, _ := m.View().Key("usual"); row.Usage != fsm.Sign|fsm.Verify {
			t.Errorf("it is for %v", row.Usage)
		}
		if _, err := clustertest.Use(t.Context(), m.Node, keys.Operation{Key: "usual", Verb: fsm.Derive, Input: public}); !errors.Is(err, fsm.NotAllowed) {
			t.Errorf("a key for signing derives a secret: %v", err)
		}
		if _, err := clustertest.Use(t.Context(), m.Node, keys.Operation{Key: "told", Verb: fsm.Derive, Input: public}); err != nil {
			t.Errorf("a key for deriving secrets does not do it: %v", err)
		}
	})
}
