package keys_test

import (
	"crypto/rand"
	"crypto/rsa"
	"crypto/sha256"
	"errors"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/hsmtest"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

func TestABareNameDecryptsWithAnyEnabledVersion(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 1, nodetest.Options{})
		m, app, ctx := f.Leader(), f.Client(), t.Context()
		f.Create(m, "k", hsm.AES256)
		var items []api.Item // the item at index i is from version i+1
		for i := range 3 {
			if i > 0 {
				clustertest.Call(f.Cluster, m, api.KeyRotate, api.KeyRequest{Key: "k"}, nil)
			}
			sealed, err := app.Encrypt(ctx, "k", []byte{byte(i)}, nil)
			clustertest.Must(t, err)
			items = append(items, api.Item{Input: sealed.Ciphertext})
		}
		decrypt := func(ref string, version uint32) error {
			opened, err := app.KeyDecrypt(ctx, api.DecryptRequest{Key: ref, Ciphertext: items[version-1].Input})
			if err == nil && (opened.Version != version || opened.Plaintext[0] != byte(version-1)) {
				t.Errorf("the ciphertext of version %d gives %+v", version, opened)
			}
			return err
		}
		clustertest.Must(t, errors.Join(decrypt("k", 1), decrypt("k", 2), decrypt("k", 3)))
		wantErrorWith(t, decrypt("k@3", 1), "decryption failed")

		// An unavailable version does not end the search, and is not reported as a damaged ciphertext.
		m.Device.Plan(hsmtest.Plan{Op: hsmtest.OpOpen, Err: hsm.ErrUnsupported, Times: 1})
		clustertest.Must(t, decrypt("k", 1))
		m.Device.Plan(hsmtest.Plan{Op: hsmtest.OpOpen, Err: hsm.ErrUnsupported, Times: 1})
		if err := decrypt("k", 3); errors.Is(err, &api.Error{Code: api.CodeDecryption}) {
			t.Errorf("with version 3 unavailable: %v", err)
		}

		batch, err := app.KeyDecrypt(ctx, api.DecryptRequest{Key: "k", Items: items})
		clustertest.Must(t, err)
		for i := range items {
			if result := batch.Results[i]; result.Error != nil || result.Output[0] != byte(i) {
				t.Errorf("item %d of a batch gives %+v", i, result)
			}
		}

		clustertest.Call(f.Cluster, m, api.KeyDisable, api.KeyRequest{Key: "k@2"}, nil)
		wantErrorWith(t, decrypt("k", 2), "decryption failed")
		clustertest.Call(f.Cluster, m, api.KeyDisable, api.KeyRequest{Key: "k@3"}, nil)
		wantErrorWith(t, decrypt("k", 3), "k@3 is disabled")
		clustertest.Must(t, decrypt("k", 1))

		// The caller may still need a deleted version.
		clustertest.Call(f.Cluster, m, api.KeyEnable, api.KeyRequest{Key: "k@3"}, nil)
		clustertest.Call(f.Cluster, m, api.KeyDelete, api.KeyDeleteRequest{Key: "k@2"}, nil)
		wantErrorWith(t, decrypt("k", 2), "decryption failed")
		if _, warning := clustertest.StatusOn(f.Cluster, m, api.TopicDeletedInUse); !strings.Contains(warning, "k@2") {
			t.Errorf("the status warns %q", warning)
		}

		// The approvers of a rule sign one version, so no other may be used.
		rule, err := clustertest.OpenKeyRule(ctx, m.Node, "k", 1, nil, node.CeremonyOptions{})
		clustertest.Must(t, err)
		f.Approve(rule.ID, 1)
		f.Approve(clustertest.PendingCeremony(f.Cluster, decrypt("k", 1)), 1)
		wantErrorWith(t, decrypt("k", 1), "decryption failed")
		clustertest.Call(f.Cluster, m, api.KeyDisable, api.KeyRequest{Key: "k@3"}, nil)
		wantErrorWith(t, decrypt("k", 1), "k@3 is disabled")
	})
}

func TestABareNameOfAnRSAKeySearchesOnlyWithAuthenticatedSchemes(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 1, nodetest.Options{})
		m, app, ctx := f.Leader(), f.Client(), t.Context()
		clustertest.Call(f.Cluster, m, api.KeyCreate, api.KeyCreateRequest{Name: "k", Type: "rsa-2048",
			Usage: []api.Verb{api.VerbSign, api.VerbVerify, api.VerbEncrypt, api.VerbDecrypt}}, nil)
		first, err := m.Key(ctx, "k")
		clustertest.Must(t, err)
		digest := sha256.Sum256(nil)
		signed, err := app.KeySign(ctx, api.SignRequest{Key: "k", Inputs: [][]byte{digest[:]}, Hash: api.SHA256})
		clustertest.Must(t, err)
		oaep, err := app.Encrypt(ctx, "k", []byte("secret"), nil)
		clustertest.Must(t, err)
		//lint:ignore SA1019 the scheme is the subject of the test
		padded, err := rsa.EncryptPKCS1v15(rand.Reader, first.Public().(*rsa.PublicKey), []byte("secret"))
		clustertest.Must(t, err)
		clustertest.Call(f.Cluster, m, api.KeyRotate, api.KeyRequest{Key: "k"}, nil)

		if plaintext, err := app.Decrypt(ctx, "k", oaep.Ciphertext, nil); string(plaintext) != "secret" {
			t.Errorf("OAEP gives %q: %v", plaintext, err)
		}
		opened, _ := app.KeyDecrypt(ctx, api.DecryptRequest{Key: "k", Ciphertext: padded, Scheme: api.SchemePKCS1v15})
		if opened.Version == 1 {
			t.Error("PKCS #1 v1.5 was tried with an older version")
		}
		verify := api.VerifyRequest{Key: "k", Input: digest[:], Signature: signed.Signatures[0], Hash: api.SHA256}
		if got, err := app.KeyVerify(ctx, verify); got != (api.VerifyResponse{Valid: true, Version: 1}) {
			t.Errorf("the signature of version 1 gives %+v: %v", got, err)
		}
		clustertest.Call(f.Cluster, m, api.KeyDisable, api.KeyRequest{Key: "k@1"}, nil)
		if got, err := app.KeyVerify(ctx, verify); got != (api.VerifyResponse{Valid: false, Version: 2}) {
			t.Errorf("the signature of a disabled version gives %+v: %v", got, err)
		}
	})
}

func TestASearchOfVersionsCountsOnceAgainstALimit(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := startLimitFixture(t, nodetest.Options{})
		f.must(api.KeyCreate, api.KeyCreateRequest{Name: "db/aes", Type: "aes-256"}, nil)
		sealed, err := f.operator.Encrypt(t.Context(), "db/aes", nil, nil)
		clustertest.Must(t, err)
		f.must(api.KeyRotate, api.KeyRequest{Key: "db/aes"}, nil)
		f.must(api.KeyRotate, api.KeyRequest{Key: "db/aes"}, nil)
		f.limit(api.Limit{Keys: "db/*", Count: 10, PerSeconds: 3600})
		app := clustertest.Dial(f.Cluster, f.app, f.a)
		for used := range int64(2) {
			_, err = app.Decrypt(t.Context(), "db/aes", sealed.Ciphertext, nil)
			clustertest.Must(t, err)
			f.wantUsed(used + 1)
			f.must(api.KeyDisable, api.KeyRequest{Key: "db/aes@3"}, nil)
		}
	})
}
