package age_test

import (
	"bytes"
	"context"
	"errors"
	"io"
	"strings"
	"testing"

	"filippo.io/age"
	"filippo.io/age/tag"

	"github.com/keycustodian/keycustodian/dev/testage"
	"github.com/keycustodian/keycustodian/dev/testtier"
	keyage "github.com/keycustodian/keycustodian/node/agent/age"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/custodian"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// newIdentity returns the identity of a new key of a real cluster.
func newIdentity(t *testing.T) (*keyage.Identity, *client.Client) {
	t.Helper()
	remote := nodetest.Start(t, 1).Client()
	spec := api.KeyCreateRequest{Name: "files/backup", Type: "ecdsa-p256", Usage: []api.Verb{api.VerbDerive}}
	if _, err := remote.CreateKey(t.Context(), spec); err != nil {
		t.Fatal(err)
	}
	connect := func(context.Context) (custodian.Custodian, error) { return custodian.FromClient(remote), nil }
	return &keyage.Identity{Key: "files/backup", Connect: connect}, remote
}

// encrypt encrypts to the text of the recipient, as people use it.
func encrypt(t *testing.T, i *keyage.Identity, others ...age.Recipient) []byte {
	t.Helper()
	own, err := i.Recipient(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	//lint:ignore SA1019 the cluster's recipients are P-256 keys
	parsed, err := tag.ParseRecipient(own.String())
	if err != nil {
		t.Fatal(err)
	}
	var out bytes.Buffer
	w, err := age.Encrypt(&out, append(others, parsed)...)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := io.WriteString(w, "a secret"); err != nil {
		t.Fatal(err)
	}
	if err := w.Close(); err != nil {
		t.Fatal(err)
	}
	return out.Bytes()
}

func decrypt(file []byte, i age.Identity) (string, error) {
	r, err := age.Decrypt(bytes.NewReader(file), i)
	if err != nil {
		return "", err
	}
	plain, err := io.ReadAll(r)
	return string(plain), err
}

// A file opens after the key was rotated, and not with a version that is disabled.
func TestVersions(t *testing.T) {
	t.Parallel()
	identity, remote := newIdentity(t)
	other, err := testage.GenerateIdentity()
	if err != nil {
		t.Fatal(err)
	}
	first := encrypt(t, identity, other.Recipient())
	if _, err := remote.Do(t.Context(), api.KeyRotate, api.KeyRequest{Key: "files/backup"}, nil); err != nil {
		t.Fatal(err)
	}
	for name, file := range map[string][]byte{"before": first, "after": encrypt(t, identity)} {
		if plain, err := decrypt(file, identity); err != nil || plain != "a secret" {
			t.Errorf("encrypted %s the rotation: %q, %v", name, plain, err)
		}
	}
	if _, err := remote.Do(t.Context(), api.KeyDisable, api.KeyRequest{Key: "files/backup@1"}, nil); err != nil {
		t.Fatal(err)
	}
	if plain, err := decrypt(first, identity); !errors.Is(err, &api.Error{Code: api.CodeWrongState}) {
		t.Errorf("with the version disabled: %q, %v", plain, err)
	}
}

// Files for other recipients are left to their identities. The cluster is asked only if a
// stanza may be for one of its keys.
func TestFilesOfOthers(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	identity, _ := newIdentity(t)
	another, _ := newIdentity(t)
	if plain, err := decrypt(encrypt(t, another), identity); !errors.As(err, new(*age.NoIdentityMatchError)) {
		t.Errorf("the file of another cluster: %q, %v", plain, err)
	}
	identity.Connect = func(context.Context) (custodian.Custodian, error) { return nil, errors.New("asked") }
	if _, err := identity.Unwrap([]*age.Stanza{{Type: "X25519", Args: []string{"a"}, Body: make([]byte, 32)}}); !errors.Is(err, age.ErrIncorrectIdentity) {
		t.Errorf("a stanza of another type: %v", err)
	}
}

// age goes on to the next identity, whatever keeps this one from being used.
func TestTheNextIdentityIsTried(t *testing.T) {
	t.Parallel()
	identity, remote := newIdentity(t)
	spare, err := testage.GenerateIdentity()
	if err != nil {
		t.Fatal(err)
	}
	file := encrypt(t, identity, spare.Recipient())
	if _, err := remote.Do(t.Context(), api.KeyDelete, api.KeyDeleteRequest{Key: identity.Key}, nil); err != nil {
		t.Fatal(err)
	}
	for reason, first := range map[string]*keyage.Identity{
		"pending deletion": identity,
		"files/none":       {Key: "files/none", Connect: identity.Connect},
		"no cluster file":  {Key: identity.Key, Connect: func(context.Context) (custodian.Custodian, error) { return nil, errors.New("no cluster file") }},
	} {
		var unusable *keyage.UnusableError
		if _, err := decrypt(file, first); !errors.As(err, &unusable) || !strings.Contains(unusable.Error(), reason) {
			t.Errorf("%s, alone: %v", reason, err)
		}
		if _, err := age.Decrypt(bytes.NewReader(file), notNative{first}, notNative{spare}); err != nil {
			t.Errorf("%s, with a spare identity: %v", reason, err)
		}
	}
}

// notNative keeps age from trying its own kind of identity first.
type notNative struct{ age.Identity }

// A file for two versions opens while one of them is usable.
func TestAFileForTwoVersions(t *testing.T) {
	t.Parallel()
	identity, remote := newIdentity(t)
	first, err := identity.Recipient(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	if _, err := remote.Do(t.Context(), api.KeyRotate, api.KeyRequest{Key: identity.Key}, nil); err != nil {
		t.Fatal(err)
	}
	file := encrypt(t, identity, first)
	if _, err := remote.Do(t.Context(), api.KeyDisable, api.KeyRequest{Key: identity.Key + "@2"}, nil); err != nil {
		t.Fatal(err)
	}
	if _, err := decrypt(file, identity); err != nil {
		t.Error(err)
	}
}

// The error for a key that cannot agree on secrets says how to make one that can.
func TestAKeyThatDoesNotFit(t *testing.T) {
	t.Parallel()
	identity, remote := newIdentity(t)
	for _, spec := range []api.KeyCreateRequest{
		{Name: "signs", Type: "ecdsa-p256"}, {Name: "larger", Type: "ecdsa-p384", Usage: []api.Verb{api.VerbDerive}}, {Name: "rsa", Type: "rsa-2048"},
	} {
		if _, err := remote.CreateKey(t.Context(), spec); err != nil {
			t.Fatal(err)
		}
		identity.Key = spec.Name
		if r, err := identity.Recipient(t.Context()); err == nil || !strings.Contains(err.Error(), "--type ecdsa-p256 --usage derive") {
			t.Errorf("%s: %v, %v", spec.Name, r, err)
		}
	}
}
