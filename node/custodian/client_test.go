package custodian_test

import (
	"bytes"
	"context"
	"crypto"
	"crypto/ecdh"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/mldsa"
	"crypto/rand"
	"crypto/rsa"
	"crypto/sha256"
	"crypto/x509"
	"encoding/json"
	"errors"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/hsmtest"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/custodian"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// fixture is a cluster, with a custodian that uses either a client or an embedded node.
type fixture struct {
	*testing.T
	custodian.Custodian
	cluster *nodetest.Cluster
}

// both runs a test twice, with a client of a cluster and with an embedded node of another
// cluster.
func both(t *testing.T, members int, test func(*fixture)) {
	t.Parallel()
	for name, connect := range map[string]func(*nodetest.Cluster) custodian.Custodian{
		"client": func(c *nodetest.Cluster) custodian.Custodian { return custodian.FromClient(c.Client()) },
		"node": func(c *nodetest.Cluster) custodian.Custodian {
			return custodian.FromClient(c.Members[members-1].Client())
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				cluster := nodetest.Start(t, members)
				test(&fixture{t, connect(cluster), cluster})
			})
		})
	}
}

func (f *fixture) create(name string, keyType hsm.KeyType, usage ...api.Verb) api.Key {
	f.Helper()
	key, err := f.CreateKey(f.Context(), api.KeyCreateRequest{Name: name, Type: string(keyType), Usage: usage})
	if err != nil {
		f.Fatalf("create %s: %v", name, err)
	}
	return key
}

func (f *fixture) public(key api.Key, number uint32) crypto.PublicKey {
	f.Helper()
	version, usable := custodian.Version(key, number)
	public, err := keytype.ParsePublic(version.Public)
	if !usable || err != nil {
		f.Fatalf("%s@%d: usable %v, %v", key.Name, number, usable, err)
	}
	return public
}

var digest = sha256.Sum256([]byte("text"))

// signs reports whether the key with this public half signs for ref.
func (f *fixture) signs(ref string, public crypto.PublicKey) bool {
	f.Helper()
	message, hash := digest[:], crypto.SHA256
	if keytype.FromPublicKey(public).SignsMessages() {
		hash = 0
	}
	signature, err := f.Sign(f.Context(), ref, message, hash)
	if err != nil {
		f.Fatalf("sign with %s: %v", ref, err)
	}
	switch public := public.(type) {
	case ed25519.PublicKey:
		return ed25519.Verify(public, message, signature)
	case *mldsa.PublicKey:
		return mldsa.Verify(public, message, signature, nil) == nil
	case *ecdsa.PublicKey:
		return ecdsa.VerifyASN1(public, message, signature)
	case *rsa.PublicKey:
		return rsa.VerifyPKCS1v15(public, hash, message, signature) == nil
	}
	return false
}

func TestKeysOfEachType(t *testing.T) {
	both(t, 1, func(f *fixture) {
		for _, keyType := range hsm.KeyTypes() {
			name := "types/" + string(keyType)
			switch {
			case keyType == hsm.RSA3072 || keyType == hsm.RSA4096: // skipped: they work like shorter ones, and take long to make
			case keyType == hsm.RSA1024: // weak: the cluster's policy forbids it
			case keytype.ByName(keyType).Generic: // a software device refuses them
			case keyType.Family() == hsm.FamilyHMAC:
				f.create(name, keyType)
				if mac, err := f.Custodian.HMAC(f.Context(), name, crypto.SHA384, nil); err != nil || len(mac) != 48 {
					f.Errorf("%s: %x, %v", name, mac, err)
				}
			case keyType.Symmetric():
				f.create(name, keyType)
				sealed, err := f.Encrypt(f.Context(), name, []byte("secret"), []byte("row"))
				if err != nil {
					f.Fatal(err)
				}
				if plain, err := f.Decrypt(f.Context(), custodian.Ref(name, sealed.Version), sealed.Ciphertext, []byte("row")); err != nil ||
					string(plain) != "secret" {
					f.Errorf("%s: %q, %v", name, plain, err)
				}
			default:
				if !f.signs(name, f.public(f.create(name, keyType), 0)) {
					f.Errorf("%s: another key signed", name)
				}
			}
		}
	})
}

func TestRSA(t *testing.T) {
	both(t, 1, func(f *fixture) {
		public := f.public(f.create("rsa", hsm.RSA2048), 0).(*rsa.PublicKey)
		pss := &rsa.PSSOptions{SaltLength: rsa.PSSSaltLengthEqualsHash, Hash: crypto.SHA256}
		if signature, err := f.Sign(f.Context(), "rsa", digest[:], pss); err != nil || rsa.VerifyPSS(public, crypto.SHA256, digest[:], signature, pss) != nil {
			f.Errorf("PSS: %v", err)
		}
		sealed, err := rsa.EncryptOAEP(sha256.New(), rand.Reader, public, []byte("secret"), []byte("label"))
		if err != nil {
			f.Fatal(err)
		}
		oaep := &rsa.OAEPOptions{Hash: crypto.SHA256, Label: []byte("label")}
		if plain, err := f.DecryptRSA(f.Context(), "rsa@1", sealed, oaep); err != nil || string(plain) != "secret" {
			f.Errorf("OAEP: %q, %v", plain, err)
		}
	})
}

func TestDerive(t *testing.T) {
	both(t, 1, func(f *fixture) {
		public, err := f.public(f.create("ecdh", hsm.ECDSAP256, api.VerbDerive), 0).(*ecdsa.PublicKey).ECDH()
		if err != nil {
			f.Fatal(err)
		}
		peer, err := ecdh.P256().GenerateKey(rand.Reader)
		if err != nil {
			f.Fatal(err)
		}
		want, err := peer.ECDH(public)
		if err != nil {
			f.Fatal(err)
		}
		der, err := x509.MarshalPKIXPublicKey(peer.PublicKey())
		if err != nil {
			f.Fatal(err)
		}
		if shared, err := f.Derive(f.Context(), "ecdh", der); err != nil || !bytes.Equal(shared, want) {
			f.Errorf("derived %x, %v, want %x", shared, err, want)
		}
	})
}

func TestVersions(t *testing.T) {
	both(t, 1, func(f *fixture) {
		f.create("ec", hsm.ECDSAP256)
		key, err := f.RotateKey(f.Context(), "ec")
		if err != nil || key.Newest != 2 || len(key.Versions) != 2 {
			f.Fatalf("rotated: %+v, %v", key, err)
		}
		for ref, number := range map[string]uint32{"ec": 2, "ec@1": 1, "ec@2": 2} {
			if !f.signs(ref, f.public(key, number)) {
				f.Errorf("%s does not sign by version %d", ref, number)
			}
		}
		f.create("aes", hsm.AES256)
		old, err := f.Encrypt(f.Context(), "aes", []byte("old"), nil)
		if err != nil {
			f.Fatal(err)
		}
		if _, err := f.RotateKey(f.Context(), "aes"); err != nil {
			f.Fatal(err)
		}
		if sealed, err := f.Encrypt(f.Context(), "aes", []byte("new"), nil); err != nil || old.Version != 1 || sealed.Version != 2 {
			f.Errorf("encrypted by version %d, then by %d, %v", old.Version, sealed.Version, err)
		}
		if plain, err := f.Decrypt(f.Context(), "aes@1", old.Ciphertext, nil); err != nil || string(plain) != "old" {
			f.Errorf("version 1 decrypts to %q, %v", plain, err)
		}
	})
}

// Refusals have the same code from a client and from an embedded node.
func TestRefusals(t *testing.T) {
	both(t, 1, func(f *fixture) {
		ctx := f.Context()
		f.create("ec", hsm.ECDSAP256)
		f.create("aes", hsm.AES256)
		f.create("off", hsm.ECDSAP256)
		if _, err := f.RotateKey(ctx, "off"); err != nil {
			f.Fatal(err)
		}
		if _, err := f.DisableKey(ctx, "off@1"); err != nil {
			f.Fatal(err)
		}
		f.create("gone", hsm.AES256)
		if _, err := f.DeleteKey(ctx, "gone"); err != nil {
			f.Fatal(err)
		}
		somebody := strings.Repeat("ab", 32)
		if _, err := f.CreateKey(ctx, api.KeyCreateRequest{Name: "theirs", Type: "aes-256", Clients: []string{somebody}}); err != nil {
			f.Fatal(err)
		}
		sign := func(ref string) error { _, err := f.Sign(ctx, ref, digest[:], crypto.SHA256); return err }
		encrypt := func(ref string, text, additional int) error {
			_, err := f.Encrypt(ctx, ref, make([]byte, text), make([]byte, additional))
			return err
		}
		decrypt := func(ref string, size int) error { _, err := f.Decrypt(ctx, ref, make([]byte, size), nil); return err }
		show := func(name string) error { _, err := f.Key(ctx, name); return err }
		create := func(request api.KeyCreateRequest) error { _, err := f.CreateKey(ctx, request); return err }
		rotate := func(name string) error { _, err := f.RotateKey(ctx, name); return err }
		random := func(n int) error { _, err := f.Random(ctx, n); return err }
		derive := func(ref string) error { _, err := f.Derive(ctx, ref, []byte("peer")); return err }
		decryptRSA := func(ref string) error { _, err := f.DecryptRSA(ctx, ref, make([]byte, 256), nil); return err }
		for _, c := range []struct {
			what string
			err  error
			want api.Code
		}{
			{"show a key that is not there", show("none"), api.CodeNotFound},
			{"show a version that is not there", show("ec@2"), api.CodeNotFound},
			{"show no name", show("NONE"), api.CodeBadRequest},
			{"sign with a key that is not there", sign("none"), api.CodeNotFound},
			{"sign with a version that is not there", sign("ec@2"), api.CodeNotFound},
			{"sign with a version that is none", sign("ec@x"), api.CodeBadRequest},
			{"sign with a disabled version", sign("off@1"), api.CodeWrongState},
			{"sign with an AES key", sign("aes"), api.CodeNotAllowed},
			{"encrypt with a key that is not there", encrypt("none", 1, 0), api.CodeNotFound},
			{"encrypt with a deleted key", encrypt("gone", 1, 0), api.CodeWrongState},
			{"encrypt with an ECDSA key", encrypt("ec", 1, 0), api.CodeNotAllowed},
			{"encrypt with another client's key", encrypt("theirs", 1, 0), api.CodeNotAllowed},
			{"encrypt too much", encrypt("aes", api.MaxMessage+1, 0), api.CodeTooLarge},
			{"encrypt with too much additional data", encrypt("aes", 1, api.MaxMessage+1), api.CodeTooLarge},
			{"decrypt what is no ciphertext", decrypt("aes@1", 40), api.CodeDecryption},
			{"decrypt too much", decrypt("aes@1", api.MaxCiphertext+1), api.CodeTooLarge},
			{"decrypt with a key that is not there", decryptRSA("none"), api.CodeNotFound},
			{"decrypt RSA with an AES key", decryptRSA("aes"), api.CodeNotAllowed},
			{"agree on a secret with a key that signs", derive("ec"), api.CodeNotAllowed},
			{"make a key that is there", create(api.KeyCreateRequest{Name: "ec", Type: "ecdsa-p256"}), api.CodeExists},
			{"make a key of no type", create(api.KeyCreateRequest{Name: "new", Type: "des"}), api.CodeBadRequest},
			{"make a key for no use", create(api.KeyCreateRequest{Name: "new", Type: "aes-256", Usage: []api.Verb{"fly"}}), api.CodeBadRequest},
			{"make a key for nobody", create(api.KeyCreateRequest{Name: "new", Type: "aes-256", Clients: []string{"bob"}}), api.CodeBadRequest},
			{"rotate a key that is not there", rotate("none"), api.CodeNotFound},
			{"rotate one version", rotate("ec@1"), api.CodeBadRequest},
			{"get too many random bytes", random(api.MaxRandom + 1), api.CodeBadRequest},
		} {
			var said *api.Error
			if !errors.As(c.err, &said) || said.Code != c.want || said.Node == "" {
				f.Errorf("%s: %#v, want code %s", c.what, c.err, c.want)
			}
		}
	})
}

func TestManage(t *testing.T) {
	both(t, 1, func(f *fixture) {
		ctx := f.Context()
		f.create("k", hsm.AES256)
		state := func(key api.Key, err error) string {
			f.Helper()
			if err != nil {
				f.Fatal(err)
			}
			return key.Versions[0].State
		}
		if got := state(f.DisableKey(ctx, "k@1")); got != api.VersionDisabled {
			f.Errorf("disabled: %s", got)
		}
		if got := state(f.EnableKey(ctx, "k")); got != api.VersionEnabled {
			f.Errorf("enabled: %s", got)
		}
		if key, err := f.LabelKey(ctx, "k", map[string]string{"for": "rows"}); err != nil || key.Labels["for"] != "rows" {
			f.Errorf("labels: %v, %v", key.Labels, err)
		}
		state(f.RotateKey(ctx, "k"))
		state(f.RotateKey(ctx, "k"))
		if got := state(f.DeleteKey(ctx, "k@1-2")); got != api.VersionPending {
			f.Errorf("deleted in a range: %s", got)
		}
		if got := state(f.DeleteKey(ctx, "k")); got != api.VersionPending {
			f.Errorf("deleted: %s", got)
		}
		if random, err := f.Random(ctx, 20); err != nil || len(random) != 20 {
			f.Errorf("%d random bytes, %v", len(random), err)
		}
	})
}

// A version that was made at another node can be used at once, because programs check a
// signature with the version that it names.
func TestOtherNodesKeysAreThere(t *testing.T) {
	both(t, 3, func(f *fixture) {
		maker := f.cluster.Leader()
		f.cluster.Network.Delay(maker.Host, f.cluster.Members[2].Host, 20*time.Millisecond) // so that it lags
		if _, err := maker.CreateKey(f.Context(), node.KeySpec{Name: "k", Type: hsm.AES256}); err != nil {
			f.Fatal(err)
		}
		for number := uint32(2); number < 10; number++ {
			if _, err := maker.Client().KeyRotate(f.Context(), api.KeyRequest{Key: "k"}); err != nil {
				f.Fatal(err)
			}
			if key, err := f.Key(f.Context(), "k"); err != nil || key.Newest != number {
				f.Fatalf("the newest version is %d, %v, want %d", key.Newest, err, number)
			}
		}
	})
}

// All fields of a key are the same from a client and from an embedded node.
func TestKeysLookTheSame(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cluster := nodetest.Start(t, 3)
		remote, local := custodian.FromClient(cluster.Client()), custodian.FromClient(cluster.Follower().Client())
		full := api.KeyCreateRequest{
			Name: "a/full", Type: "ecdsa-p256", Usage: []api.Verb{api.VerbSign, api.VerbVerify}, Labels: map[string]string{"for": "rows"},
			Copies: 2, Clients: []string{cluster.Follower().Fingerprint().String()}, Legacy: true,
		}
		made, err := local.CreateKey(t.Context(), full)
		if err != nil {
			t.Fatal(err)
		}
		if made.Type != full.Type || !slices.Equal(made.Usage, full.Usage) || made.Labels["for"] != "rows" ||
			made.Copies != 2 || !slices.Equal(made.Clients, full.Clients) || !made.Legacy {
			t.Errorf("asked for %+v, got %+v", full, made)
		}
		for _, name := range []string{"a/plain", "b/other"} {
			if _, err := remote.CreateKey(t.Context(), api.KeyCreateRequest{Name: name, Type: "aes-256"}); err != nil {
				t.Fatal(err)
			}
		}
		synctest.Wait() // every device has every key
		var listed [2][]byte
		for i, custodian := range []custodian.Custodian{remote, local} {
			var keys []api.Key
			for key, err := range custodian.Keys(t.Context(), "a/") {
				if err != nil {
					t.Fatal(err)
				}
				keys = append(keys, key)
			}
			if len(keys) != 2 {
				t.Errorf("%d keys begin with a/, want 2", len(keys))
			}
			if listed[i], err = json.MarshalIndent(keys, "", " "); err != nil {
				t.Fatal(err)
			}
		}
		if !bytes.Equal(listed[0], listed[1]) {
			t.Errorf("the client sees\n%s\nand the program\n%s", listed[0], listed[1])
		}
	})
}

// When a caller's context ends, the error is that of the context, not a refusal.
func TestContextEnds(t *testing.T) {
	both(t, 1, func(f *fixture) {
		f.create("k", hsm.AES256)
		ctx, cancel := context.WithCancel(f.Context())
		cancel()
		var said *api.Error
		if _, err := f.RotateKey(ctx, "k"); !errors.Is(err, context.Canceled) || errors.As(err, &said) {
			f.Errorf("rotate: %v", err)
		}
	})
}

// A remote call to a device that does not answer ends after a time.
func TestDeviceHangs(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cluster := nodetest.Start(t, 1)
		f := &fixture{T: t, Custodian: custodian.FromClient(cluster.Client()), cluster: cluster}
		f.create("k", hsm.AES256)
		f.cluster.Members[0].Device.Plan(hsmtest.Plan{Op: hsmtest.OpSeal, Flavour: hsmtest.HangBefore, Times: -1})
		ctx, cancel := context.WithTimeout(f.Context(), time.Hour)
		defer cancel()
		if _, err := f.Encrypt(ctx, "k", []byte("secret"), nil); err == nil || ctx.Err() != nil {
			f.Errorf("encrypt: %v", err)
		}
	})
}

// A node that cannot answer returns the reason from every method.
func TestNodeIsNotReady(t *testing.T) {
	t.Parallel()
	cluster := nodetest.Start(t, 1)
	sealed, outside, closed := cluster.NewMember(), cluster.NewMember(), cluster.NewMember()
	sealed.Config.Seal = func(context.Context) (*hsm.Secret, error) { return nil, errors.New("nobody has entered it") }
	sealed.Config.Socket = filepath.Join(t.TempDir(), "s") // by which it could be entered
	for _, m := range []*nodetest.Member{sealed, outside, closed} {
		m.Start()
	}
	ended := closed.Node
	closed.Close()
	for _, c := range []struct {
		node *node.Node
		want api.Code
	}{{sealed.Node, api.CodeSealed}, {outside.Node, api.CodeWrongState}, {ended, api.CodeUnavailable}} {
		for name, err := range askAll(t.Context(), custodian.FromClient(c.node.Client())) {
			var said *api.Error
			if !errors.As(err, &said) || said.Code != c.want {
				t.Errorf("%s: %v, want code %s", name, err, c.want)
			}
		}
	}
}

// askAll calls every method and returns the errors.
func askAll(ctx context.Context, c custodian.Custodian) map[string]error {
	errs := map[string]error{"keys": nil}
	for _, err := range c.Keys(ctx, "") {
		errs["keys"] = err
	}
	_, errs["key"] = c.Key(ctx, "k")
	_, errs["create"] = c.CreateKey(ctx, api.KeyCreateRequest{Name: "k", Type: "aes-256"})
	_, errs["rotate"] = c.RotateKey(ctx, "k")
	_, errs["sign"] = c.Sign(ctx, "k", digest[:], crypto.SHA256)
	_, errs["decrypt RSA"] = c.DecryptRSA(ctx, "k", digest[:], nil)
	_, errs["encrypt"] = c.Encrypt(ctx, "k", digest[:], nil)
	_, errs["decrypt"] = c.Decrypt(ctx, "k@1", digest[:], nil)
	_, errs["derive"] = c.Derive(ctx, "k", digest[:])
	_, errs["random"] = c.Random(ctx, 1)
	_, errs["enable"] = c.EnableKey(ctx, "k")
	_, errs["disable"] = c.DisableKey(ctx, "k")
	_, errs["delete"] = c.DeleteKey(ctx, "k")
	_, errs["label"] = c.LabelKey(ctx, "k", nil)
	return errs
}
