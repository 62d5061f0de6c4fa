package node

import (
	"testing"

	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/internal/localtest"
)

// FuzzResealNote checks notes of a reseal: either the new secret opens the note and gives
// 32 bytes, or the node stays sealed.
func FuzzResealNote(f *testing.F) {
	n := &Node{local: localtest.New(f)}
	present, next := secret.Random(secret.KeySize), secret.Random(secret.KeySize)
	n.local.SetSealSecret(present)
	former, err := n.beginReseal(present, next)
	if err != nil || !former.Equal(present) {
		f.Fatal(err)
	}
	seed, _ := n.local.Files().Read(resealFile)
	f.Add(seed)
	f.Add([]byte(resealMagic))
	f.Fuzz(func(t *testing.T, content []byte) {
		n.local.Files().Write(resealFile, content)
		if former, err := readFormerSeal(n.local.Files(), next); err == nil && !former.Equal(present) {
			t.Error("a secret that nobody sealed")
		}
	})
}
