package vault

import (
	"context"
	"crypto/rand"
	"encoding/base64"
	"errors"
	"sync/atomic"

	"github.com/keycustodian/keycustodian/node/agent"
	"github.com/keycustodian/keycustodian/node/agent/internal/stale"
	"github.com/keycustodian/keycustodian/node/api"
)

func encrypt(s *server, ctx context.Context, q *request) (*answer, error) {
	return s.each(ctx, q, nil, func(ctx context.Context, item fields) (map[string]any, error) {
		if !item.has("plaintext") {
			return nil, invalid("missing plaintext to encrypt")
		}
		return s.encrypt(ctx, q, s.custodian.Encrypt, item.data("plaintext"), item)
	})
}

// encrypter is [agent.Custodian.Encrypt].
type encrypter func(ctx context.Context, key string, plaintext, additional []byte) (api.EncryptResponse, error)

// encrypt encrypts with the key of a request, as the fields of an item say. It calls with unless they name a version.
func (s *server) encrypt(ctx context.Context, q *request, with encrypter, plaintext []byte, item fields) (map[string]any, error) {
	ref, version := q.key, uint32(item.number("key_version"))
	if err := q.checkMinimum(version); err != nil {
		return nil, err
	}
	if version > 0 {
		ref, with = agent.Ref(q.key, version), s.custodian.Encrypt
	}
	made, err := with(ctx, ref, plaintext, item.data("associated_data"))
	if err != nil {
		return nil, s.explain(ctx, err, api.VerbEncrypt, q.key)
	}
	return map[string]any{"ciphertext": encode(made.Version, made.Ciphertext, base64.StdEncoding), "key_version": made.Version}, nil
}

func decrypt(s *server, ctx context.Context, q *request) (*answer, error) {
	return s.each(ctx, q, map[string]any{"plaintext": ""}, func(ctx context.Context, item fields) (map[string]any, error) {
		plaintext, err := s.decrypt(ctx, q, item)
		if err != nil {
			return nil, err
		}
		return map[string]any{"plaintext": encoded{content: plaintext, encoding: base64.StdEncoding}}, nil
	})
}

func (s *server) decrypt(ctx context.Context, q *request, item fields) ([]byte, error) {
	if item.text("ciphertext") == "" {
		return nil, invalid("missing ciphertext to decrypt")
	}
	version, ciphertext, err := decode("ciphertext", item.text("ciphertext"), base64.StdEncoding)
	if err != nil {
		return nil, err
	}
	plaintext, err := s.custodian.Decrypt(ctx, agent.Ref(q.key, version), ciphertext, item.data("associated_data"))
	if errors.Is(err, &api.Error{Code: api.CodeWrongState}) {
		if found, unseen := q.keyFor(version); unseen == nil {
			return nil, tooOld(s.explain(ctx, err, api.VerbDecrypt, q.key), found, version)
		}
	}
	if err != nil {
		return nil, s.explain(ctx, err, api.VerbDecrypt, q.key)
	}
	return plaintext, nil
}

// rewrap encrypts the plaintext of a ciphertext again, with the newest version of the key.
// The plaintext passes through the agent, and the client needs the rights to encrypt and to
// decrypt.
func rewrap(s *server, ctx context.Context, q *request) (*answer, error) {
	newest := s.withNewest(q)
	return s.each(ctx, q, nil, func(ctx context.Context, item fields) (map[string]any, error) {
		plaintext, err := s.decrypt(ctx, q, item)
		if err != nil {
			return nil, err
		}
		return s.encrypt(ctx, q, newest, plaintext, item)
	})
}

// withNewest returns an encrypter whose first call has a majority confirm the newest version. The other calls name
// that version, since they may reach other nodes. If the first one fails, each of them asks again.
func (s *server) withNewest(q *request) encrypter {
	var begun atomic.Bool
	firstDone := make(chan struct{})
	var settled string // the key or version for the other calls
	return func(ctx context.Context, key string, plaintext, additional []byte) (made api.EncryptResponse, err error) {
		confirm := func() (next string) {
			watched, wasStale := stale.Watch(ctx)
			if made, err = s.custodian.Encrypt(watched, key, plaintext, additional); err != nil {
				return ""
			} else if !wasStale() {
				return agent.Ref(key, made.Version)
			}
			q.warn("version %d may not be the newest, because no majority has confirmed it: "+
				"rewrap again before you raise min_decryption_version", made.Version)
			return key
		}
		if !begun.Swap(true) {
			defer close(firstDone)
			settled = confirm()
			return made, err
		}
		if <-firstDone; settled == "" {
			confirm()
			return made, err
		}
		return s.custodian.Encrypt(ctx, settled, plaintext, additional)
	}
}

func dataKey(s *server, ctx context.Context, q *request) (*answer, error) {
	bits := q.fields.number("bits")
	if bits != 128 && bits != 256 && bits != 512 {
		return nil, invalid("bits: invalid bit length: want 128, 256 or 512")
	}
	made := make([]byte, bits/8)
	rand.Read(made)
	data, err := s.encrypt(ctx, q, s.custodian.Encrypt, made, q.fields)
	if err != nil {
		return nil, err
	}
	if q.part("{kind}") == "plaintext" {
		data["plaintext"] = base64.StdEncoding.EncodeToString(made)
	}
	return &answer{data: data}, nil
}
