package node

import (
	"context"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// Encrypt encrypts with a key by its name, as [Key.Encrypt] does. NAME uses the newest
// version. The answer names that version: keep it with the ciphertext.
func (n *Node) Encrypt(ctx context.Context, key string, plaintext, additional []byte) (api.EncryptResponse, error) {
	result, err := n.UseKey(ctx, n.Self(), KeyUse{Key: key, Verb: fsm.Encrypt, Input: plaintext, Additional: additional})
	return api.EncryptResponse{Version: uint32(result.Version), Ciphertext: result.Output}, err
}

// Decrypt reverses Encrypt; key is NAME@VERSION.
func (n *Node) Decrypt(ctx context.Context, key string, ciphertext, additional []byte) ([]byte, error) {
	result, err := n.UseKey(ctx, n.Self(), KeyUse{Key: key, Verb: fsm.Decrypt, Input: ciphertext, Additional: additional})
	return result.Output, err
}
