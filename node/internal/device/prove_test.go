package device

import (
	"context"
	"crypto"
	"crypto/ed25519"
	"errors"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/hsm"
)

// tellsPublic is a device that finds this public key, or this error, in every blob.
type tellsPublic struct {
	hsm.Device
	public crypto.PublicKey
	err    error
}

func (d tellsPublic) PublicOf(context.Context, []byte, hsm.KeyType) (crypto.PublicKey, error) {
	return d.public, d.err
}

func TestProveBlob(t *testing.T) {
	t.Parallel()
	made, other := ed25519.PublicKey(make([]byte, 32)), ed25519.PublicKey(append(make([]byte, 31), 1))
	for _, c := range []struct {
		name   string
		device hsm.Device
		known  bool
		want   error
	}{
		{"the key", tellsPublic{public: made}, true, nil},
		{"another key", tellsPublic{public: other}, true, ErrWrongKey},
		{"damaged", tellsPublic{err: hsm.ErrBadBlob}, true, hsm.ErrBadBlob},
		{"a type that it cannot compare", tellsPublic{err: hsm.ErrUnsupported}, false, nil},
		{"a device that cannot do it", struct{ hsm.Device }{}, false, nil},
	} {
		d := &Device{token: hsm.Token{Device: meteredDevice{c.device, func(string, bool, time.Duration) {}}}}
		known, err := d.ProveBlob(t.Context(), nil, hsm.Ed25519, made)
		if known != c.known || !errors.Is(err, c.want) {
			t.Errorf("%s: %v, %v", c.name, known, err)
		}
	}
}
