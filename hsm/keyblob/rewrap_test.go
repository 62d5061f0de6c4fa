package keyblob_test

import (
	"bytes"
	"errors"
	"testing"

	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/internal/secret"
)

func TestRewrap(t *testing.T) {
	from, to := newKeys(t, secret.Random(keyblob.DKEKSize)), newKeys(t, secret.Random(keyblob.DKEKSize))
	for name, key := range everyKey(t) {
		for kind, wrap := range map[string]func(keyblob.PrivateKey) ([]byte, error){"card": from.Wrap, "token": from.WrapForToken} {
			blob, err := wrap(key)
			if errors.Is(err, keyblob.ErrUnsupported) {
				continue
			}
			next, err := keyblob.Rewrap(from, to, blob)
			again, _ := keyblob.Rewrap(from, to, blob)
			if err != nil || len(next) != len(blob) || !bytes.Equal(next, again) || keyblob.KCVOf(next) != to.KCV() {
				t.Fatalf("%s for a %s: %v", name, kind, err)
			}
			if back, err := to.Unwrap(next); err != nil || !same(key, back) {
				t.Errorf("%s for a %s is another key: %v", name, kind, err)
			}
			if _, err := keyblob.Rewrap(from, to, next); !errors.Is(err, keyblob.ErrWrongDKEK) {
				t.Errorf("%s for a %s, twice: %v", name, kind, err)
			}
			if first, err := keyblob.Rewrap(to, from, next); err != nil || !bytes.Equal(first, blob) {
				t.Errorf("%s for a %s has another content: %v", name, kind, err)
			}
		}
	}
}

// A blob that was changed is refused. Only the clear fields of a token's blob are not authenticated, and those stay as they are.
func FuzzRewrap(f *testing.F) {
	from, to := newKeys(f, secret.Take(bytes.Repeat([]byte{1}, keyblob.DKEKSize))), newKeys(f, secret.Take(bytes.Repeat([]byte{2}, keyblob.DKEKSize)))
	key := keyblob.AES{Key: bytes.Repeat([]byte{3}, 32)}
	card, _ := from.Wrap(key)
	token, _ := from.WrapForToken(key)
	for _, blob := range [][]byte{card, token} {
		for i := range blob {
			changed := bytes.Clone(blob)
			changed[i] ^= 1
			f.Add(changed)
			f.Add(blob[:i])
		}
	}
	f.Fuzz(func(t *testing.T, blob []byte) {
		next, err := keyblob.Rewrap(from, to, blob)
		if err != nil {
			return
		}
		_, refused := from.Unwrap(blob)
		if _, err := to.Unwrap(next); (err == nil) != (refused == nil) || errors.Is(refused, keyblob.ErrDamaged) {
			t.Errorf("before: %v; after: %v", refused, err)
		}
	})
}
