package node

import (
	"context"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// Encrypt is like [Key.Encrypt], but looks up the key by name. A name without a version selects the newest version.
// The response includes the version that was used, which saves Decrypt a search after a rotation.
func (n *Node) Encrypt(ctx context.Context, key string, plaintext, additional []byte) (api.EncryptResponse, error) {
	result, err := n.UseKey(ctx, n.Self(),
		KeyUse{Key: key, Verb: fsm.Encrypt, Input: plaintext, Additional: additional})
	return api.EncryptResponse{Version: uint32(result.Version), Ciphertext: result.Output}, err
}

// Decrypt decrypts a ciphertext from [Node.Encrypt]. Unless key is NAME@VERSION, it tries the enabled versions: see
// [api.DecryptRequest].
func (n *Node) Decrypt(ctx context.Context, key string, ciphertext, additional []byte) ([]byte, error) {
	result, err := n.UseKey(ctx, n.Self(),
		KeyUse{Key: key, Verb: fsm.Decrypt, Input: ciphertext, Additional: additional})
	return result.Output, err
}

// IsVersionDestroyed reports whether this node's copy of the state shows the given version of a key as destroyed.
// It contacts no other node and returns immediately. Package envelope calls it before it encrypts a value.
func (n *Node) IsVersionDestroyed(name string, number uint32) bool {
	view := n.local.View()
	key, ok := view.Key(name)
	if !ok {
		return false
	}
	version, ok := view.Version(key.ID, uint64(number))
	return ok && !version.State.Live()
}
