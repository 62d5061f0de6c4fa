package keys_test

import (
	"crypto"
	"crypto/rand"
	"crypto/rsa"
	"errors"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/keys"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// An operation that achieves part of another verb requires that verb too. All other operations require only their own.
func TestASecondPurposeRequiresItsVerb(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 1, nodetest.Options{})
		m := f.Members[0]
		pkcs1, oaep := map[string][]byte{}, map[string][]byte{}
		for _, spec := range []node.KeySpec{
			{Name: "aes", Type: hsm.AES256},
			{Name: "write-only", Type: hsm.AES256, Usage: fsm.Encrypt | fsm.MAC},
			{Name: "cmac", Type: hsm.AES256, Usage: fsm.MAC},
			{Name: "hmac", Type: hsm.HMAC256},
			{Name: "rsa", Type: hsm.RSA2048, Legacy: true},
			{Name: "decrypting", Type: hsm.RSA2048, Usage: fsm.Encrypt | fsm.Decrypt},
			{Name: "signing", Type: hsm.RSA2048, Legacy: true, Usage: fsm.Sign | fsm.Verify},
		} {
			key, err := m.CreateKey(t.Context(), spec)
			clustertest.Must(t, err)
			if public, ok := key.Public().(*rsa.PublicKey); ok {
				//lint:ignore SA1019 some programs have such ciphertexts
				pkcs1[spec.Name], err = rsa.EncryptPKCS1v15(rand.Reader, public, []byte("text"))
				clustertest.Must(t, err)
				oaep[spec.Name], err = rsa.EncryptOAEP(crypto.SHA256.New(), rand.Reader, public, []byte("text"), nil)
				clustertest.Must(t, err)
			}
		}

		input := clustertest.Digest[:]
		for i, c := range []struct {
			use     keys.Operation
			missing fsm.Verbs
		}{
			{keys.Operation{Key: "aes", Verb: fsm.MAC, Input: input}, fsm.Decrypt},
			{keys.Operation{Key: "write-only", Verb: fsm.MAC, Input: input}, fsm.Decrypt},
			{keys.Operation{Key: "aes", Verb: fsm.Encrypt, Input: input}, 0},
			{keys.Operation{Key: "cmac", Verb: fsm.MAC, Input: input}, 0},
			{keys.Operation{Key: "hmac", Verb: fsm.MAC, Input: input}, 0},
			{keys.Operation{Key: "rsa", Verb: fsm.Decrypt, Input: pkcs1["rsa"], Scheme: hsm.PKCS1v15}, fsm.Sign},
			{keys.Operation{Key: "rsa", Verb: fsm.Decrypt, Input: oaep["rsa"]}, 0},
			{keys.Operation{Key: "decrypting", Verb: fsm.Decrypt, Input: pkcs1["decrypting"], Scheme: hsm.PKCS1v15}, 0},
			{keys.Operation{Key: "rsa", Verb: fsm.Sign, Input: input, Scheme: hsm.PKCS1v15}, fsm.Decrypt},
			{keys.Operation{Key: "rsa", Verb: fsm.Sign, Input: input, Hash: crypto.SHA256}, 0},
			{keys.Operation{Key: "signing", Verb: fsm.Sign, Input: input, Scheme: hsm.PKCS1v15}, 0},
		} {
			sufficient := clustertest.AddUser(f, fmt.Sprint("sufficient-", i), []string{""}, c.use.Verb|c.missing)
			for _, caller := range []local.Caller{sufficient, clustertest.Self(m.Node)} {
				if _, err := clustertest.UseAs(t.Context(), m.Node, caller, c.use); err != nil {
					t.Errorf("%s with %s, as %s: %v", c.use.Verb, c.use.Key, caller.Name, err)
				}
			}
			if c.missing == 0 {
				continue
			}
			lacking := clustertest.AddUser(f, fmt.Sprint("lacking-", i), []string{""}, fsm.AllVerbs&^c.missing)
			_, err := clustertest.UseAs(t.Context(), m.Node, lacking, c.use)
			hint := fmt.Sprintf("client set %s --add-verbs %s", lacking.Name, c.missing)
			if !errors.Is(err, fsm.NotAllowed) || !strings.Contains(hints.ForError(err), hint) {
				t.Errorf("%s with %s: got %v, want a refusal with %q", c.use.Verb, c.use.Key, err, hint)
			}
		}
	})
}
