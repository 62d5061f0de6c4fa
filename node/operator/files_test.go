package operator_test

import (
	"context"
	"crypto"
	"crypto/ed25519"
	"crypto/rand"
	"errors"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"filippo.io/age"

	"github.com/keycustodian/keycustodian/dev/testage"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
	"github.com/keycustodian/keycustodian/node/operator/keybackup"
	"github.com/keycustodian/keycustodian/node/operator/keybackup/keybackuptest"
)

func atNode(c *nodetest.Cluster, member int) *operator.Operator {
	return operator.New(operator.Config{Client: c.Socket(c.Members[member])})
}

func failsWith(t *testing.T, err error, text string) {
	t.Helper()
	if err == nil || !strings.Contains(err.Error(), text) {
		t.Fatalf("got %v, want an error with %q", err, text)
	}
}

// escrowFiles makes an escrow for two of three people. The writing is interrupted after the first file.
func escrowFiles(t *testing.T, c *nodetest.Cluster) (files []operator.EscrowFile) {
	request, folder := api.EscrowRequest{Threshold: 2}, t.TempDir()
	for _, name := range []string{"alice", "bob", "carol"} {
		key, err := testage.GenerateIdentity()
		must(t, err)
		person := api.EscrowPerson{Name: name, Recipient: key.Recipient().String(), Node: c.Members[0].Name}
		request.People = append(request.People, person)
		keys := func(context.Context) ([]*age.X25519Identity, error) { return []*age.X25519Identity{key}, nil }
		files = append(files, operator.EscrowFile{Name: name, Identities: keys})
	}
	_, err := operator.New(c.OperatorConfig(0)).Escrow(t.Context(), request)
	must(t, err)
	time.Sleep(time.Second)
	_, _, err = atNode(c, 1).WriteEscrowFiles(t.Context(), folder)
	failsWith(t, err, "assigns no file to this node")

	ctx, interrupt := context.WithCancel(t.Context())
	defer interrupt()
	_, first, err := operator.New(operator.Config{Client: c.Socket(c.Members[0]), Notify: func(e operator.Event) {
		if e.Kind == operator.EventInfo {
			interrupt()
		}
	}}).WriteEscrowFiles(ctx, folder)
	failsWith(t, err, "canceled")
	written, rest, err := atNode(c, 0).WriteEscrowFiles(t.Context(), folder)
	if err != nil || len(first) != 1 || len(rest) != 2 {
		t.Fatalf("wrote %v, then %v: %v", first, rest, err)
	}
	_, err = atNode(c, 0).Wait(t.Context(), written)
	must(t, err)
	for i := range files {
		files[i].Content, err = os.ReadFile(escrowPath(folder, files[i].Name))
		must(t, err)
	}
	return files
}

func TestANewClusterImportsFromEscrowAndBackup(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		ctx, lost := t.Context(), nodetest.Start(t, 3)
		remote := lost.OperatorConfig(0).Client
		_, err := remote.KeyCreate(ctx, api.KeyCreateRequest{Name: "k", Type: "aes-256"})
		must(t, err)
		sealed, err := lost.Client().Encrypt(ctx, "k", []byte("kept"), nil)
		must(t, err)
		files := escrowFiles(t, lost)
		var backup []byte
		must(t, remote.ClusterBackup(ctx, func(r io.Reader) (err error) {
			backup, err = io.ReadAll(r)
			return err
		}))
		stale := lost.Socket(lost.Members[0])
		lost.CrashAll()
		if _, err := stale.DKEKStatus(ctx); !errors.As(err, new(*client.UnreachableError)) {
			t.Fatalf("the socket of a stopped node: %v", err)
		}

		info, err := files[0].Check(ctx)
		must(t, err)
		c := nodetest.StartWith(t, 3, nodetest.Options{Blank: true})
		op, with := operator.New(c.OperatorConfig(0)), []string{"bob", "alice"}
		at := []api.ImportPart{{Node: c.Members[0].Name, Files: 1}, {Node: c.Members[1].Name, Files: 1}}
		opened, err := op.ImportDKEK(ctx, api.ImportDKEKRequest{KCV: info.KCV, At: at})
		must(t, err)
		time.Sleep(time.Second)
		_, err = atNode(c, 0).EnterEscrowFiles(ctx, fsm.CeremonyCreate, info.People, files[0])
		failsWith(t, err, "3 people were specified, but the ceremony expects 2 files")
		for _, i := range []int{0, 0, 1} { // alice repeats her step
			_, err = atNode(c, i).EnterEscrowFiles(ctx, fsm.CeremonyCreate, with, files[i])
			must(t, err)
		}
		_, err = op.Wait(ctx, opened)
		must(t, err)
		_, err = keybackuptest.Import(ctx, keybackuptest.Through(op.Client()), backup, keybackup.Options{})
		must(t, err)
		if plain, err := c.Client().Decrypt(ctx, "k", sealed.Ciphertext, nil); string(plain) != "kept" {
			t.Fatalf("decrypted %q: %v", plain, err)
		}
	})
}

func TestShareFilesAreWrittenAndEntered(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		ctx, c := t.Context(), nodetest.Start(t, 3)
		op, holders := operator.New(c.OperatorConfig(0)), []string{c.Members[0].Name, c.Members[1].Name}
		_, err := op.ExportDKEK(ctx, api.ExportDKEKRequest{Holders: holders})
		must(t, err)
		time.Sleep(time.Second)
		var keys, shares []*dkek.Secret
		for i := range holders {
			path, key := filepath.Join(t.TempDir(), "share.pbe"), secret.Random(keyblob.ShareKeySize)
			keys = append(keys, key.Clone())
			newKey := func(context.Context) (*dkek.Secret, error) { return keys[i], nil }
			must(t, os.WriteFile(path, make([]byte, keyblob.ShareFile), 0o600))
			_, err = atNode(c, i).WriteShareFile(ctx, path, newKey)
			failsWith(t, err, "will not be overwritten")
			must(t, os.Remove(path))
			for range 2 {
				_, err = atNode(c, i).WriteShareFile(ctx, path, newKey)
				must(t, err)
			}
			content, err := os.ReadFile(path)
			must(t, err)
			share, err := keyblob.OpenShareWith(key, content)
			must(t, err)
			shares = append(shares, share)
		}
		opened, err := op.Reshare(ctx, api.ReshareRequest{At: []api.ImportPart{{Node: holders[0], Files: 2}}})
		must(t, err)
		time.Sleep(time.Second)
		decrypt := func(context.Context) ([]*dkek.Secret, error) { return shares, nil }
		_, err = atNode(c, 0).EnterShares(ctx, fsm.CeremonyReshare, 2, decrypt)
		must(t, err)
		_, err = op.Wait(ctx, opened)
		must(t, err)
		if slices.ContainsFunc(append(keys, shares...), func(s *dkek.Secret) bool { return s.Len() > 0 }) {
			t.Error("a secret was not wiped")
		}
	})
}

func TestARepeatedKeyImportDoesWhatIsLeft(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		ctx, op := t.Context(), operator.New(nodetest.Start(t, 3).OperatorConfig(0))
		for keyType, generate := range map[hsm.KeyType]func() crypto.PrivateKey{
			hsm.AES256:  func() crypto.PrivateKey { return secret.Random(32) },
			hsm.HMAC256: func() crypto.PrivateKey { return secret.Random(32) },
			hsm.Ed25519: func() crypto.PrivateKey { _, key, _ := ed25519.GenerateKey(rand.Reader); return key },
		} {
			q := operator.KeyImport{Versions: []operator.PrivateVersion{{Number: 1, Key: generate()}}, NoWait: true}
			q.Request = api.PrivateImportRequest{Name: string(keyType), Type: "aes-128", Copies: 3}
			if _, _, err := op.ImportKey(ctx, q); !errors.Is(err, operator.ErrInvalid) {
				t.Fatalf("%s as another type: %v", keyType, err)
			}
			q.Request.Type = string(keyType)
			_, pending, err := op.ImportKey(ctx, q)
			must(t, err)
			_, err = op.Wait(ctx, *pending)
			must(t, err)
			q.Versions, q.NoWait = append(q.Versions, operator.PrivateVersion{Number: 2, Key: generate()}), false
			for range 2 {
				if key, pending, err := op.ImportKey(ctx, q); err != nil || pending != nil || len(key.Versions) != 2 {
					t.Fatalf("%s has %d versions: %v", keyType, len(key.Versions), err)
				}
			}
		}
	})
}
