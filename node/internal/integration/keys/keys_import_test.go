package keys_test

import (
	"bytes"
	"context"
	"crypto"
	"crypto/x509"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/hsmtest"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/keys"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

func TestKeysOfEveryKindAreImportedAndUsed(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 3, nodetest.Options{})
		m := f.Follower()
		for _, keyType := range []hsm.KeyType{hsm.RSA2048, hsm.ECDSAP224, hsm.ECDSAP256, hsm.ECDSAP384, hsm.ECDSAP521, hsm.Ed25519, hsm.AES128, hsm.AES192,
			hsm.AES256} {
			file, public := f.KeyOfExistingCard(keyType)
			spec := clustertest.ImportSpec("old/"+string(keyType), file)
			spec.Usage, spec.Copies = supportedVerbs(keyType), 2
			key, err := importKey(t.Context(), m, spec)
			if err != nil {
				t.Fatalf("%s: %v", keyType, err)
			}
			info, err := m.Client().KeyShow(t.Context(), api.KeyQuery{Key: spec.Name})
			if err != nil || key.Type() != string(keyType) || !slices.Equal(info.Usage, spec.Usage) || info.Versions[0].Imported == "" ||
				len(info.Versions[0].HeldBy) < 2 {
				t.Errorf("%s: %+v, %v", keyType, info, err)
			}
			if keyType.Symmetric() {
				opens(f, m, key)
				continue
			}
			if !key.Public().(interface{ Equal(crypto.PublicKey) bool }).Equal(public) {
				t.Errorf("%s has another public key", keyType)
			}
			for _, other := range f.Members {
				f.Eventually("it is known everywhere", func() bool { _, ok := other.View().Key(spec.Name); return ok })
				f.CheckSign(other, spec.Name)
			}
		}
		f.Create(m, "made", hsm.ECDSAP256)
		if info, err := m.Client().KeyShow(t.Context(), api.KeyQuery{Key: "made"}); err != nil || info.Versions[0].Imported != "" {
			t.Errorf("a key that was made in the cluster is marked as imported: %+v, %v", info, err)
		}
		for _, member := range f.Members {
			f.AwaitReconciled(member)
		}
	})
}

// importKey imports a key, and returns the handle of its newest version.
func importKey(ctx context.Context, m *nodetest.Member, request api.KeyImportRequest) (*node.Key, error) {
	if _, err := m.Client().ImportKey(ctx, request); err != nil {
		return nil, err
	}
	return m.Key(ctx, request.Name)
}

// withID returns a context for the request whose ID is [clustertest.RequestID] of b.
func withID(ctx context.Context, b byte) context.Context {
	return client.WithRequestID(ctx, clustertest.RequestID(b))
}

func supportedVerbs(keyType hsm.KeyType) (verbs []api.Verb) {
	for _, name := range fsm.SupportedVerbs(keyType).Names() {
		verbs = append(verbs, api.Verb(name))
	}
	return verbs
}

// opens encrypts and decrypts with an AES key.
func opens(f *clustertest.Fixture, m *nodetest.Member, key *node.Key) {
	f.T.Helper()
	sealed, err := m.Encrypt(f.T.Context(), key.Name(), []byte("plain"), nil)
	if err != nil {
		f.T.Fatal(err)
	}
	if opened, err := m.Decrypt(f.T.Context(), key.Name(), sealed.Ciphertext, nil); err != nil || string(opened) != "plain" {
		f.T.Fatalf("decrypted %q, %v", opened, err)
	}
}

func TestImportRefuses(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 1, nodetest.Options{})
		m := f.Members[0]
		file, _ := f.KeyOfExistingCard(hsm.ECDSAP256)
		other, _ := f.KeyOfExistingCard(hsm.ECDSAP256)
		aes, _ := f.KeyOfExistingCard(hsm.AES256)
		f.Create(m, "taken", hsm.Ed25519)
		f.Create(m, "made", hsm.ECDSAP256)
		parts, err := keyblob.ParseFile(file)
		if err != nil {
			t.Fatal(err)
		}
		others, err := keyblob.ParseFile(other)
		if err != nil {
			t.Fatal(err)
		}
		foreign := slices.Clone(parts.Blob)
		foreign[0] ^= 1
		damaged := slices.Clone(parts.Blob)
		damaged[len(damaged)-1] ^= 1
		mixed, err := (&keyblob.File{Blob: parts.Blob, Description: parts.Description, Certificate: others.Certificate}).Bytes()
		if err != nil {
			t.Fatal(err)
		}
		with := func(spec api.KeyImportRequest, change func(*api.KeyImportRequest)) api.KeyImportRequest {
			change(&spec)
			return spec
		}
		typed := func(file []byte, keyType hsm.KeyType) api.KeyImportRequest {
			return with(clustertest.ImportSpec("k", file), func(s *api.KeyImportRequest) { s.Type = string(keyType) })
		}
		objects := len(f.Objects(m))
		for name, test := range map[string]struct {
			spec api.KeyImportRequest
			code fsm.Code
			says string
		}{
			"nothing":   {clustertest.ImportSpec("k", nil), fsm.BadRequest, "neither an sc-hsm-tool key file"},
			"text":      {clustertest.ImportSpec("k", []byte("hello")), fsm.BadRequest, "neither an sc-hsm-tool key file"},
			"too large": {clustertest.ImportSpec("k", make([]byte, keyblob.MaxFile+1)), fsm.BadRequest, "neither an sc-hsm-tool key file"},
			"another DKEK": {typed(foreign, hsm.ECDSAP256), fsm.Conflict,
				fmt.Sprintf("check value %X, but the cluster's is %X", foreign[:8], parts.Blob[:8])},
			"damaged":                   {typed(damaged, hsm.ECDSAP256), fsm.BadRequest, "rejected the wrapped key"},
			"a type that is not told":   {clustertest.ImportSpec("k", parts.Blob), fsm.BadRequest, "exact type of the ecdsa key"},
			"another type, of the file": {typed(file, hsm.ECDSAP384), fsm.BadRequest, "is of type ecdsa-p256, not ecdsa-p384"},
			"another type, of the blob": {typed(parts.Blob, hsm.ECDSAP384), fsm.BadRequest, "holds a key of type ecdsa-p256, not ecdsa-p384"},
			"another AES type":          {typed(clustertest.BlobOf(t, aes), hsm.AES192), fsm.BadRequest, "aes"},
			"another family":            {typed(parts.Blob, hsm.RSA2048), fsm.BadRequest, "is of type ecdsa, not rsa-2048"},
			"another key's certificate": {clustertest.ImportSpec("k", mixed), fsm.BadRequest, "certificate in the file does not match"},
			"a taken name":              {clustertest.ImportSpec("taken", file), fsm.Exists, "key taken already exists"},
			"a bad name":                {clustertest.ImportSpec("K", file), fsm.BadRequest, ""},
			"usage that the type lacks": {with(clustertest.ImportSpec("k", file), func(s *api.KeyImportRequest) { s.Usage = []api.Verb{api.VerbDecrypt} }),
				fsm.BadRequest,
				"usage of a key of type ecdsa-p256"},
			"more copies than devices": {with(clustertest.ImportSpec("k", file), func(s *api.KeyImportRequest) { s.Copies = 2 }), fsm.WrongState,
				"2 copies are required"},
			"a version of nothing": {with(clustertest.ImportSpec("k", file), func(s *api.KeyImportRequest) { s.Version = 2 }), fsm.NotFound, ""},
			"a version of another type": {with(clustertest.ImportSpec("taken", file), func(s *api.KeyImportRequest) { s.Version = 2 }), fsm.BadRequest,
				"key taken is of type ed25519"},
			"a version with a usage": {with(clustertest.ImportSpec("taken", file),
				func(s *api.KeyImportRequest) { s.Version, s.Usage = 2, []api.Verb{api.VerbSign} }),
				fsm.BadRequest, "usage, labels"},
			"a version that is not next": {with(clustertest.ImportSpec("taken", clustertest.BlobOf(t, ed25519File(f))),
				func(s *api.KeyImportRequest) { s.Version = 3 }), fsm.WrongState, "next version of key taken is 2"},
			"a version after a made one": {with(clustertest.ImportSpec("made", file), func(s *api.KeyImportRequest) { s.Version = 2 }), fsm.WrongState,
				"an import cannot replace it"},
			"a name that has its version": {with(clustertest.ImportSpec("taken@1", file), func(s *api.KeyImportRequest) { s.Version = 2 }), fsm.BadRequest, ""},
		} {
			key, err := m.Client().ImportKey(t.Context(), test.spec)
			if !errors.Is(err, test.code) || !strings.Contains(err.Error(), test.says) {
				t.Errorf("%s: %v, %v", name, key, err)
			}
		}
		if now := len(f.Objects(m)); now != objects {
			t.Errorf("%d objects are left behind", now-objects)
		}
		if n := m.View().Count(fsm.TableKeys); n != 2 {
			t.Errorf("%d keys", n)
		}
		if _, err := m.Client().ImportKey(t.Context(), clustertest.ImportSpec("k", file)); err != nil { // the file itself is good
			t.Error(err)
		}
	})
}

func ed25519File(f *clustertest.Fixture) []byte {
	file, _ := f.KeyOfExistingCard(hsm.Ed25519)
	return file
}

// A weak type needs permission from the request and from the policy, as for a new key.
func TestLegacyKeysAreImportedWithPermissionOnly(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 1, nodetest.Options{})
		file, _ := f.KeyOfExistingCard(hsm.RSA1024)
		spec := clustertest.ImportSpec("weak", file)
		if _, err := f.Members[0].Client().ImportKey(t.Context(), spec); !errors.Is(err, fsm.NotAllowed) {
			t.Errorf("got %v", err)
		}
		spec.Legacy = true
		if _, err := f.Members[0].Client().ImportKey(t.Context(), spec); !errors.Is(err, fsm.NotAllowed) {
			t.Errorf("without the policy's: %v", err)
		}
		proposal := fsm.Proposal{Operators: []fsm.Operator{f.Operators[0].Public()}, Approvals: 1, Policy: fsm.Policy{Legacy: []hsm.KeyType{hsm.RSA1024}}}
		opened, err := clustertest.CeremoniesOf(f.Members[0].Node).OpenOperatorChange(t.Context(), proposal, node.CeremonyOptions{})
		clustertest.Must(t, err)
		f.Approve(opened.ID, 1)
		f.Done(opened.ID)
		_, err = f.Members[0].Client().ImportKey(t.Context(), spec)
		clustertest.Must(t, err)
		f.CheckSign(f.Members[0], "weak")
	})
}

// The same key can be imported only once, in whatever form it comes. A destroyed key
// cannot be imported again.
func TestAKeyIsImportedOnce(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 1, nodetest.Options{})
		m := f.Members[0]
		file, _ := f.KeyOfExistingCard(hsm.ECDSAP256)
		aes, _ := f.KeyOfExistingCard(hsm.AES256)
		for name, content := range map[string][]byte{"pair": file, "aes": aes} {
			if _, err := m.Client().ImportKey(t.Context(), clustertest.ImportSpec(name, content)); err != nil {
				t.Fatal(err)
			}
		}
		bare := clustertest.ImportSpec("again", clustertest.BlobOf(t, file))
		bare.Type = string(hsm.ECDSAP256)
		made := f.Create(m, "made", hsm.ECDSAP384)
		own := clustertest.ImportSpec("again", clustertest.CommittedBlob(t, m, "made"))
		own.Type = made.Type()
		f.Create(m, "gone", hsm.AES128)
		gone := clustertest.ImportSpec("again", clustertest.CommittedBlob(t, m, "gone"))
		gone.Type = string(hsm.AES128)
		for what, test := range map[string]struct {
			spec api.KeyImportRequest
			is   string
		}{
			"the file":                    {clustertest.ImportSpec("again", file), "pair@1, which is enabled"},
			"its bare blob":               {bare, "pair@1, which is enabled"},
			"the AES file":                {clustertest.ImportSpec("again", aes), "aes@1, which is enabled"},
			"a blob of the cluster's own": {own, "made@1, which is enabled"},
		} {
			if _, err := m.Client().ImportKey(t.Context(), test.spec); !errors.Is(err, fsm.Exists) || !strings.Contains(err.Error(), test.is) {
				t.Errorf("%s: %v", what, err)
			}
		}
		for name, spec := range map[string]api.KeyImportRequest{"pair": clustertest.ImportSpec("again", file), "gone": gone} {
			if err := clustertest.DeleteAfter(t.Context(), m.Node, name, time.Millisecond); err != nil {
				t.Fatal(err)
			}
			f.Eventually("it is destroyed", func() bool {
				key, _ := m.View().Key(name)
				version, ok := m.View().Version(key.ID, 1)
				return ok && version.State == fsm.Destroyed
			})
			if _, err := m.Client().ImportKey(t.Context(), spec); !errors.Is(err, fsm.Exists) || !strings.Contains(err.Error(), name+"@1, which is destroyed") {
				t.Errorf("%s, after it was destroyed: %v", name, err)
			}
		}
		f.AwaitReconciled(m)
	})
}

func TestVersionsAreImported(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 1, nodetest.Options{})
		m := f.Members[0]
		var publics []crypto.PublicKey
		for n := range uint64(3) {
			file, public := f.KeyOfExistingCard(hsm.ECDSAP256)
			publics = append(publics, public)
			spec := clustertest.ImportSpec("k", file)
			spec.Version = uint32(n + 1)
			if _, err := m.Client().ImportKey(t.Context(), spec); err != nil {
				t.Fatal(err)
			}
		}
		if _, err := m.Client().KeyRotate(t.Context(), api.KeyRequest{Key: "k"}); err != nil {
			t.Fatal(err)
		}
		for n, public := range publics {
			key, err := m.Key(t.Context(), fmt.Sprintf("k@%d", n+1))
			if err != nil || !key.Public().(interface{ Equal(crypto.PublicKey) bool }).Equal(public) {
				t.Errorf("version %d: %v", n+1, err)
			}
			f.CheckSign(m, fmt.Sprintf("k@%d", n+1))
		}
	})
}

// A key that is imported disabled is proven and held like any other key, but nobody can use it.
func TestADisabledImportIsNeverUsed(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 3, nodetest.Options{})
		m := f.Follower()
		for n := range uint64(2) {
			file, _ := f.KeyOfExistingCard(hsm.ECDSAP256)
			spec := clustertest.ImportSpec("k", file)
			if spec.Version, spec.Disabled = uint32(n+1), true; n == 0 {
				spec.Copies = 3
			}
			if _, err := m.Client().ImportKey(t.Context(), spec); err != nil {
				t.Fatal(err)
			}
		}
		use := keys.Operation{Verb: fsm.Sign, Input: clustertest.Digest[:], Hash: crypto.SHA256}
		for _, use.Key = range []string{"k@1", "k"} {
			for _, member := range f.Members {
				if _, err := clustertest.Use(t.Context(), member.Node, use); !errors.Is(err, fsm.WrongState) {
					t.Errorf("%s at %s: %v", use.Key, member.Name, err)
				}
			}
		}
		if _, err := m.Client().KeyEnable(t.Context(), api.KeyRequest{Key: "k"}); err != nil {
			t.Fatal(err)
		}
		f.CheckSign(m, "k@1")
		f.CheckSign(m, "k")
	})
}

// If an import has the request ID of an earlier creation, it never returns the created
// key instead of the one in the file. It does not matter whether the created key was
// committed or exists only as an object.
func TestAnImportUnderTheIDOfACreation(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 3, nodetest.Options{})
		m := f.Leader()
		file, public := f.KeyOfExistingCard(hsm.ECDSAP256)
		m.Device.Hook(func(call hsmtest.Call) {
			if call.Op == hsmtest.OpDelete { // the deletion after the proof is the last step before the proposal
				f.Network.Isolate(m.Host)
			}
		}, nil)
		ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
		defer cancel()
		create := node.KeySpec{Name: "k", Type: hsm.ECDSAP256, RequestID: clustertest.RequestID(7)}
		if _, err := m.CreateKey(ctx, create); !errors.Is(err, node.ErrOutcomeUnknown) {
			t.Fatalf("create: %v", err)
		}
		m.Device.Hook(nil, nil)
		f.Network.HealAll()
		spec := api.KeyImportRequest{Name: create.Name, Type: string(create.Type), File: clustertest.BlobOf(t, file)}
		f.Eventually("the import is answered", func() bool {
			key, err := importKey(withID(t.Context(), 7), m, spec)
			if err == nil && !key.Public().(interface{ Equal(crypto.PublicKey) bool }).Equal(public) {
				t.Fatal("the import brought the key of the creation")
			}
			return err == nil || errors.Is(err, fsm.Conflict)
		})
		m.Crash() // the process that made the losing object keeps it aside
		m.Start()
		for _, member := range f.Members {
			f.AwaitReconciled(member)
		}

		f.Create(m, "made", hsm.ECDSAP256)
		key, _ := m.View().Key("made")
		spec.Name = "made"
		if _, err := m.Client().ImportKey(client.WithRequestID(t.Context(), key.ID), spec); !errors.Is(err, fsm.Conflict) {
			t.Errorf("under the ID of a key that was made: %v", err)
		}
	})
}

// The same request again returns the same key, even at another node.
func TestAnImportIsRepeated(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 3, nodetest.Options{})
		file, public := f.KeyOfExistingCard(hsm.ECDSAP256)
		spec := clustertest.ImportSpec("k", file)
		for _, m := range f.Members {
			key, err := importKey(withID(t.Context(), 7), m, spec)
			if err != nil || !key.Public().(interface{ Equal(crypto.PublicKey) bool }).Equal(public) {
				t.Fatalf("%s: %v", m.Name, err)
			}
		}
		for _, m := range f.Members {
			f.AwaitReconciled(m)
		}
	})
}

// TestEveryDeviceFaultInAnImport is TestEveryDeviceFaultInACreation for an import.
func TestEveryDeviceFaultInAnImport(t *testing.T) {
	t.Parallel()
	for _, op := range []hsmtest.Op{hsmtest.OpInfo, hsmtest.OpWrap, hsmtest.OpUnwrap, hsmtest.OpSign, hsmtest.OpDelete, hsmtest.OpSync, hsmtest.OpList} {
		for _, flavour := range []hsmtest.Flavour{hsmtest.NotDone, hsmtest.DoneButFailed} {
			t.Run(fmt.Sprintf("%s %d", op, flavour), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					f := clustertest.Start(t, 1, nodetest.Options{})
					m := f.Members[0]
					file, _ := f.KeyOfExistingCard(hsm.ECDSAP256)
					m.Device.Plan(hsmtest.Plan{Op: op, Flavour: flavour})
					spec := clustertest.ImportSpec("k", file)
					_, err := m.Client().ImportKey(withID(t.Context(), 7), spec)
					if errors.Is(err, node.ErrOutcomeUnknown) {
						if _, err = m.Client().ImportKey(withID(t.Context(), 7), spec); err != nil {
							t.Fatalf("retry: %v", err)
						}
					}
					if _, committed := m.View().Key("k"); committed != (err == nil) {
						t.Fatalf("the key is in the state: %v; the import said: %v", committed, err)
					}
					m.Device.Heal()
					f.AwaitReconciled(m)
					if err != nil {
						if _, err := m.Client().ImportKey(withID(t.Context(), 8), spec); err != nil {
							t.Fatal(err)
						}
					}
					f.CheckSign(m, "k")
				})
			})
		}
	}
}

// If a node ends between unwrapping and the proposal, there is no key, and after the next
// startKeysFixture no object. The file can then be imported as if nothing had happened.
func TestCrashInAnImport(t *testing.T) { // 17b
	t.Parallel()
	for _, op := range []hsmtest.Op{hsmtest.OpWrap, hsmtest.OpSign, hsmtest.OpDelete} {
		t.Run(string(op), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := clustertest.Start(t, 1, smallDevice)
				m := f.Members[0]
				file, _ := f.KeyOfExistingCard(hsm.ECDSAP256)
				spec := clustertest.ImportSpec("k", file)
				f.CrashDuring(m, hsmtest.Plan{Op: op}, func(ctx context.Context) {
					if _, err := m.Client().ImportKey(withID(ctx, 7), spec); err == nil {
						t.Error("an import was acknowledged")
					}
				})
				if len(f.Objects(m)) == 0 {
					t.Fatal("the crash must leave an object")
				}
				m.Start()
				f.AwaitReconciled(m)
				// The first request was ended by an Abort.
				if _, err := m.Client().ImportKey(withID(t.Context(), 8), spec); err != nil {
					t.Fatal(err)
				}
				f.CheckSign(m, "k")
				f.AwaitReconciled(m)
			})
		})
	}
}

// A committed import is kept, whatever happens to the node before it answers.
func TestCrashBeforeAnImportIsAcknowledged(t *testing.T) { // 19
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 3, nodetest.Options{})
		m := f.Follower()
		file, _ := f.KeyOfExistingCard(hsm.ECDSAP256)
		spec := clustertest.ImportSpec("k", file)
		f.CrashDuring(m, hsmtest.Plan{Op: hsmtest.OpSync}, func(ctx context.Context) {
			_, _ = m.Client().ImportKey(withID(ctx, 7), spec)
		})
		rest := clustertest.Others(f.Cluster, m)
		f.Eventually("the import is committed or given up", func() bool {
			_, ok := rest[0].View().Key("k")
			return ok
		})
		m.Start()
		f.AwaitReconciled(m)
		if _, err := rest[0].Client().ImportKey(withID(t.Context(), 7), spec); err != nil {
			t.Errorf("the same request again: %v", err)
		}
		for _, member := range f.Members {
			f.CheckSign(member, "k")
		}
	})
}

// Only an operator can import. A client may be allowed to create keys and still not
// import any, and the administrator on the socket cannot do anything with keys.
func TestWhoImports(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 3, nodetest.Options{})
		m := f.Follower()
		operator := clustertest.NewBrowser(t, f.Cluster, f.Operators[0].Key)
		user := clustertest.AddBrowser(t, f.Cluster, operator, api.User)
		f.Eventually("the user is known", func() bool { return user.Get(m, "/v1/whoami").Status == http.StatusOK })
		file, public := f.KeyOfExistingCard(hsm.ECDSAP256)
		q := api.KeyImportRequest{Name: "db/old", File: file, Usage: []api.Verb{api.VerbSign}, Labels: map[string]string{"from": "card"}}
		clustertest.WantCode(t, user.Post(m, "/v1/key/import", q), api.CodeForbidden)
		made := clustertest.Decode[api.Key](t, operator.Post(m, "/v1/key/import", q))
		der, err := x509.MarshalPKIXPublicKey(public)
		if err != nil {
			t.Fatal(err)
		}
		v := made.Versions[0]
		if made.Type != "ecdsa-p256" || !slices.Equal(made.Usage, q.Usage) || made.Labels["from"] != "card" || !bytes.Equal(v.Public, der) ||
			len(v.Imported) != 64 {
			t.Errorf("%+v", made)
		}
		clustertest.WantCode(t, operator.Post(m, "/v1/key/import", q), api.CodeExists)
		q.Name = "db/again"
		clustertest.WantCode(t, operator.Post(m, "/v1/key/import", q), api.CodeExists)
		q.File = q.File[:40]
		clustertest.WantCode(t, operator.Post(m, "/v1/key/import", q), api.CodeBadRequest)
		audit := clustertest.Decode[api.Audit](t, operator.Get(m, "/v1/audit?limit=1000"))
		imports := 0
		for _, r := range audit.Records {
			if r.Action == "key.import" && r.Target == "db/old@1" {
				imports++
			}
		}
		if imports != 1 {
			t.Errorf("%d audit records of the import", imports)
		}
		other, _ := f.KeyOfExistingCard(hsm.ECDSAP256)
		for _, caller := range []local.Caller{{Kind: local.CallerSocket}, {Kind: local.CallerClient, Fingerprint: f.Operators[0].Public().Fingerprint()}} {
			if err := importAs(t.Context(), m.Node, caller, clustertest.ImportSpec("db/socket", other)); !errors.Is(err, fsm.NotAllowed) {
				t.Errorf("%s: %v", caller.Kind, err)
			}
		}
	})
}

// importAs imports a key for a caller.
func importAs(ctx context.Context, n *node.Node, caller local.Caller, spec api.KeyImportRequest) error {
	_, err := clustertest.KeysOf(n).ImportKey(ctx, caller, keys.ImportSpec{Name: spec.Name, File: spec.File})
	return err
}
