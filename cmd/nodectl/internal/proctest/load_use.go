package proctest

import (
	"bytes"
	"context"
	"crypto"
	"crypto/sha256"
	"crypto/x509"
	"errors"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/devcmd"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// use uses a key, and compares the answer with the first one.
func (l *Ledger) use(ctx context.Context, c *client.Client, k *ackedKey) error {
	l.countRequest()
	began := time.Now()
	err := l.answer(ctx, c, k)
	if err == nil {
		l.mu.Lock()
		l.Signed++
		l.slowest = max(l.slowest, time.Since(began))
		l.mu.Unlock()
		return nil
	}
	if k.key != nil && k.key.touched.Load() && errors.Is(err, &api.Error{Code: api.CodeWrongState}) {
		return err // its client has disabled or deleted it
	}
	l.tolerateError(ctx, "use "+k.ref, err)
	return err
}

func (l *Ledger) answer(ctx context.Context, c *client.Client, k *ackedKey) error {
	if k.public == nil {
		mac, err := c.MAC(ctx, k.ref, MACMessage)
		if k.key == nil && errors.Is(err, &api.Error{Code: api.CodeNotAllowed}) {
			return checkEncryption(ctx, c, k.ref) // the load did not create this key, which may be only for encryption
		} else if err != nil {
			return err
		}
		l.mu.Lock()
		defer l.mu.Unlock()
		if k.mac == nil {
			k.mac = mac
		}
		if !bytes.Equal(mac, k.mac) {
			return ErrWrongAnswer
		}
		return nil
	}
	public, err := x509.ParsePKIXPublicKey(k.public)
	if err != nil {
		return err
	}
	digest := sha256.Sum256([]byte(k.ref))
	request := api.SignRequest{Key: k.ref, Inputs: [][]byte{digest[:]}, Hash: api.SHA256}
	if k.typ == "ed25519" {
		request.Hash = ""
	}
	var response api.SignResponse
	if _, err := c.Do(ctx, api.KeySign, request, &response); err != nil {
		return err
	}
	if len(response.Signatures) != 1 || !Verifies(public, digest[:], response.Signatures[0]) {
		return ErrWrongAnswer
	}
	return nil
}

// checkEncryption checks that the key version ref decrypts what it has encrypted.
func checkEncryption(ctx context.Context, c *client.Client, ref string) error {
	encrypted, err := c.Encrypt(ctx, ref, MACMessage, nil)
	if err != nil {
		return err
	}
	plaintext, err := c.Decrypt(ctx, ref, encrypted.Ciphertext, nil)
	if err == nil && !bytes.Equal(plaintext, MACMessage) {
		return ErrWrongAnswer
	}
	return err
}

// ErrWrongAnswer: another key has answered.
var ErrWrongAnswer = errors.New("the answer is not that of the key that was acknowledged")

// Verifies reports whether a signature is good under a public key.
func Verifies(public crypto.PublicKey, digest, signature []byte) bool {
	return devcmd.VerifyWithLibrary(public, digest, signature) == nil
}

// tolerateError reports whether a cluster with one node down may return this error. Other errors fail
// the test.
func (l *Ledger) tolerateError(ctx context.Context, what string, err error) bool {
	if ctx.Err() != nil {
		return false
	}
	var said *api.Error
	var silent *client.UnreachableError
	code := ""
	switch {
	case errors.As(err, &said):
		code = string(said.Code)
	case errors.As(err, &silent):
		code = "no answer"
	}
	l.mu.Lock()
	l.Refused[code]++
	l.mu.Unlock()
	switch code {
	case "no answer", string(api.CodeTimeout), string(api.CodeNoQuorum), string(api.CodeUnavailable),
		string(api.CodeStale):
		return true
	}
	if slices.Contains(l.AllowedCodes, api.Code(code)) {
		return true
	}
	l.t.Errorf("%s: %s: %v", what, code, err)
	return false
}
