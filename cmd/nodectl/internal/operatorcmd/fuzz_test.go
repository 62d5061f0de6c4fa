package operatorcmd

import (
	"bytes"
	"encoding/json"
	"testing"

	"github.com/keycustodian/keycustodian/node/nodetest"
)

// FuzzSignatures: a signature file that can be read names its operator, and is the same after
// it is written and read again.
func FuzzSignatures(f *testing.F) {
	seed, err := json.Marshal(signatureFile{Operator: nodetest.NewOperator("alice").Public().Fingerprint().String(),
		Signature: make([]byte, 64)})
	if err != nil {
		f.Fatal(err)
	}
	f.Add(seed)
	f.Add([]byte(`{"operator":"","signature":null}`))
	f.Fuzz(func(t *testing.T, content []byte) {
		approval, err := ParseSignature(content)
		if err != nil {
			return
		}
		written, err := json.Marshal(signatureFile{Operator: approval.Operator.String(), Signature: approval.Signature})
		if err != nil {
			t.Fatal(err)
		}
		again, err := ParseSignature(written)
		if err != nil || again.Operator != approval.Operator || !bytes.Equal(again.Signature, approval.Signature) {
			t.Fatalf("%s was read as %+v, and %s as %+v: %v", content, approval, written, again, err)
		}
	})
}
