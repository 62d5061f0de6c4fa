package client

import (
	"crypto/ed25519"
	"crypto/rand"
	"crypto/sha256"
	"crypto/x509"
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/node/api"
)

// nodeKey is a node's key and its public half.
type nodeKey struct {
	key    ed25519.PrivateKey
	public []byte
}

func drawKey(t *testing.T) nodeKey {
	t.Helper()
	public, key, err := ed25519.GenerateKey(rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	der, err := x509.MarshalPKIXPublicKey(public)
	if err != nil {
		t.Fatal(err)
	}
	return nodeKey{key, der}
}

// step is a rotation that signer signed for a cluster and a node whose IDs repeat one byte.
func step(signer, old, next nodeKey, cluster, node byte) api.Succession {
	message := "keycustodian v1 rotate\x00\xa4\x01\x50" + strings.Repeat(string([]byte{cluster}), 16) + "\x02\x50" + strings.Repeat(string([]byte{node}), 16)
	before := sha256.Sum256(old.public)
	message += "\x03\x58\x20" + string(before[:]) + "\x04\x58\x2c" + string(next.public)
	id := strings.Repeat(string("0123456789abcdef"[node>>4])+string("0123456789abcdef"[node&15]), 16)
	return api.Succession{Node: id, Old: old.public, New: next.public, Signature: ed25519.Sign(signer.key, []byte(message))}
}

// Only an unbroken chain from a pinned key counts, of this cluster and of one node.
func TestOnlyAnUnbrokenChainLeadsToANewKey(t *testing.T) {
	t.Parallel()
	first, second, third, thief := drawKey(t), drawKey(t), drawKey(t), drawKey(t)
	cluster := slices.Repeat([]byte{7}, 16)
	pins := map[Fingerprint]bool{sha256.Sum256(first.public): true}
	one, two := step(first, first, second, 7, 1), step(second, second, third, 7, 1)
	for name, c := range map[string]struct {
		steps []api.Succession
		want  bool
	}{
		"two rotations":                 {[]api.Succession{one, two}, true},
		"no steps":                      {nil, false},
		"a missing step":                {[]api.Succession{two}, false},
		"of another cluster":            {[]api.Succession{step(first, first, second, 8, 1), two}, false},
		"of another node":               {[]api.Succession{step(first, first, second, 7, 2), two}, false},
		"signed by another key":         {[]api.Succession{step(thief, first, second, 7, 1), two}, false},
		"a chain from a key of no pin":  {[]api.Succession{step(thief, thief, third, 7, 1)}, false},
		"the new key signs for the old": {[]api.Succession{step(third, first, third, 7, 1)}, false},
	} {
		if got := hasRotationChain(pins, cluster, c.steps, sha256.Sum256(third.public)); got != c.want {
			t.Errorf("%s: %v", name, got)
		}
	}
}
