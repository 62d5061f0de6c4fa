package pkcs11_test

import (
	"context"
	"crypto/ecdsa"
	"crypto/sha256"
	"iter"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/node/agent/pkcs11"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/custodian"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// asImported lists version 1 of each key as imported.
type asImported struct{ custodian.Custodian }

func (c asImported) Keys(ctx context.Context, prefix string) iter.Seq2[api.Key, error] {
	return func(yield func(api.Key, error) bool) {
		for key, err := range c.Custodian.Keys(ctx, prefix) {
			if key.Versions = slices.Clone(key.Versions); err == nil {
				key.Versions[0].Imported = "hash"
			}
			if !yield(key, err) {
				return
			}
		}
	}
}

func TestOpenSSLFindsAnImportedKey(t *testing.T) {
	testtier.Programs(t, "openssl")
	testtier.Files(t, modulePattern, enginePattern)
	t.Parallel()
	r := begin(t, pkcs11.Config{Custodian: asImported{custodian.FromClient(nodetest.Start(t, 1).Client())}})
	r.write("openssl.cnf", engine)
	for _, k := range [][3]string{{"grid-ca", "01", "Grid CA"}, {"old", "02", "Old"}, {"www", "03", ""}} {
		labels := map[string]string{"pkcs11.id": k[1], "pkcs11.label": k[2]}
		r.create(api.KeyCreateRequest{Name: k[0], Type: "ecdsa-p256", Labels: labels})
	}
	for _, name := range []string{"old", "www"} {
		if _, err := r.custodian.RotateKey(t.Context(), name); err != nil {
			t.Fatal(err)
		}
	}
	digest := sha256.Sum256([]byte("text"))
	for ref, uris := range map[string][]string{
		"grid-ca@1": {"id=%01", "object=Grid%20CA", "id=%01;object=Grid%20CA", "object=grid-ca", "id=grid-ca%401"},
		"old@1":     {"id=%02", "object=Old", "id=old%401;object=old"},
		"old@2":     {"object=old"},
		"www@1":     {"id=%03;object=www", "id=www%401", "object=www%401"},
		"www@2":     {"object=www"},
	} {
		name, version, _ := custodian.ParseRef(ref)
		key, err := r.custodian.Key(t.Context(), name)
		if err != nil {
			t.Fatal(err)
		}
		for _, uri := range uris {
			err := r.command(t.Context(), "openssl", "dgst", "-engine", "pkcs11", "-keyform", "engine",
				"-sign", "pkcs11:"+uri, "-sha256", "-out", "signature", r.write("text", "text")).Run()
			signature, _ := os.ReadFile(filepath.Join(r.dir, "signature"))
			if err != nil || !ecdsa.VerifyASN1(publicOf(t, key, version).(*ecdsa.PublicKey), digest[:], signature) {
				t.Errorf("%s does not sign with %s: %v", uri, ref, err)
			}
		}
	}
}
