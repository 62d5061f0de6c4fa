package keys_test

import (
	"bytes"
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/hsm/soft"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
	"github.com/keycustodian/keycustodian/internal/keys/keytype/keytypetest"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

func plugGenericCurves(int) nodetest.Opener {
	return func(context.Context) (hsm.Device, error) {
		return soft.NewMemory(soft.Options{GenericCurves: true}), nil
	}
}

func wantErrorWith(t *testing.T, err error, text string) {
	t.Helper()
	if err == nil || !strings.Contains(clustertest.WithHint(err), text) {
		t.Errorf("got %v, want an error with %q", err, text)
	}
}

func TestSoftwareDevicesExplainTheRefusalOfACurve(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 1, nodetest.Options{})
		c := f.OperatorConfig(0).Client
		_, createErr := c.KeyCreate(t.Context(), api.KeyCreateRequest{Name: "k", Type: "ecdsa-secp256k1"})
		request := clustertest.PrivateImport("k", clustertest.PlainKey(t, hsm.ECDSASecp256k1))
		_, importErr := c.KeyImportOpen(t.Context(), request)
		for _, err := range []error{createErr, importErr} {
			wantErrorWith(t, err, "no constant-time arithmetic")
			wantErrorWith(t, err, "SoftHSM2")
		}

		// SoftHSM2 could not read a card's blob. A bare blob does not reveal its curve, so any EC key will do.
		content, _ := f.KeyOfExistingCard(hsm.ECDSAP256)
		file, err := keyblob.ParseFile(content)
		clustertest.Must(t, err)
		_, err = c.KeyImport(t.Context(), api.KeyImportRequest{Name: "k", File: file.Blob, Type: "ecdsa-secp256k1"})
		wantErrorWith(t, err, "of the kind that wrapped the key")
	})
}

func TestTheHostChecksThePeersPoint(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		ctx, m := t.Context(), nodetest.StartWith(t, 1, nodetest.Options{Plug: plugGenericCurves}).Leader()
		for _, keyType := range []hsm.KeyType{hsm.ECDSABrainpoolP256r1, hsm.ECDSASecp256k1} {
			key, err := m.CreateKey(ctx, node.KeySpec{Name: string(keyType), Type: keyType, Usage: fsm.Derive})
			clustertest.Must(t, err)
			peer := keytypetest.Public(t, keytype.ByName(keyType)).(*ecdsa.PublicKey)
			der, err := keytype.MarshalPublic(peer)
			clustertest.Must(t, err)
			want, err := m.Client().Derive(ctx, key.Name(), der)
			clustertest.Must(t, err)
			point, err := keytype.MarshalPoint(peer)
			clustertest.Must(t, err)
			compressed := append([]byte{2 + point[64]&1}, point[1:33]...)
			for _, input := range [][]byte{point, compressed} {
				got, err := m.Client().Derive(ctx, key.Name(), input)
				if err != nil || !bytes.Equal(got, want) {
					t.Errorf("%s, point %x: another secret, or %v", keyType, input, err)
				}
			}

			point[64] ^= 1
			for _, input := range [][]byte{
				nil, {0}, {4}, point, append([]byte{4}, make([]byte, 64)...),
				append([]byte{2}, bytes.Repeat([]byte{0xff}, 32)...),
				keytypetest.PublicDER(t, keytype.ByCurve(elliptic.P256())),
			} {
				_, err := m.Client().Derive(ctx, key.Name(), input)
				wantErrorWith(t, err, "not on the key's curve, "+peer.Params().Name)
			}
		}
	})
}

// A key file without a certificate has only the size of its curve.
func TestImportOfAFileWithoutItsCurve(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 1, nodetest.Options{Plug: plugGenericCurves})
		f.Leader()
		c := f.OperatorConfig(0).Client
		for _, keyType := range []hsm.KeyType{hsm.ECDSAP256, hsm.ECDSASecp256k1} {
			content, _ := f.KeyOfExistingCard(keyType)
			file, err := keyblob.ParseFile(content)
			if err != nil {
				t.Fatal(err)
			}
			file.Certificate = nil
			content, _ = file.Bytes()
			request := api.KeyImportRequest{Name: string(keyType), File: content}
			_, err = c.KeyImport(t.Context(), request)
			wantErrorWith(t, err, "specify the type")
			if keyType != hsm.ECDSAP256 {
				request.Type = string(hsm.ECDSAP256)
				_, err = c.KeyImport(t.Context(), request)
				wantErrorWith(t, err, "ecdsa-secp256k1, not ecdsa-p256")
			}
			request.Type = string(keyType)
			if _, err := c.KeyImport(t.Context(), request); err != nil {
				t.Errorf("%s: %v", keyType, err)
			}
		}
	})
}
