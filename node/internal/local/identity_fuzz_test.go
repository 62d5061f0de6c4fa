package local

import (
	"bytes"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/internal/datadir"
)

// FuzzIdentity: an identity is read the same when it is written again.
func FuzzIdentity(f *testing.F) {
	n := &Node{config: Config{Files: &datadir.Memory{}}}
	n.id.Store(&dkek.NodeID{1})
	n.SetSealSecret(secret.Take(bytes.Repeat([]byte{1}, secret.KeySize))) // the same in each of the fuzzer's processes
	box, err := n.DeriveBox(NodeKeyPurpose)
	if err != nil {
		f.Fatal(err)
	}
	who := Identity{Node: n.ID()}
	if who.Key, err = GenerateNodeKey(); err != nil {
		f.Fatal(err)
	}
	if err := who.save(n.config.Files, box); err != nil {
		f.Fatal(err)
	}
	seed, _ := n.config.Files.Read(IdentityFile)
	f.Add(seed)
	f.Add([]byte("null"))
	f.Fuzz(func(t *testing.T, content []byte) {
		n.config.Files.Write(IdentityFile, content)
		who, err := ReadIdentity(n.config.Files, box)
		if err != nil {
			if !strings.Contains(err.Error(), IdentityFile) {
				t.Fatalf("%q: the error does not name the file: %v", content, err)
			}
			return
		}
		if err := who.save(n.config.Files, box); err != nil {
			t.Fatal(err)
		}
		if again, err := ReadIdentity(n.config.Files, box); err != nil || again.Node != who.Node || again.Key.Fingerprint != who.Key.Fingerprint {
			t.Fatalf("%v became %v: %v", who.Node, again.Node, err)
		}
	})
}
