package operator_test

import (
	"crypto/ecdsa"
	"crypto/rand"
	"encoding/pem"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/internal/keys/keytype"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client/callerkey"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/transport"
)

func TestGenericCurvesAuthenticateNobody(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		ctx, c := t.Context(), nodetest.Start(t, 1).OperatorConfig(0).Client
		set, err := c.OperatorList(ctx)
		must(t, err)
		for _, keyType := range genericCurves {
			key, err := ecdsa.GenerateKey(keytype.ByName(keyType).Curve, rand.Reader)
			must(t, err)
			spki, err := keytype.MarshalPublic(key.Public())
			must(t, err)

			file := pem.EncodeToMemory(&pem.Block{Type: "PUBLIC KEY", Bytes: spki})
			_, _, err = callerkey.ParseAnyPublic(file)
			must(t, err)
			_, _, err = callerkey.ParsePublic(file)
			wantText(t, err, "use Ed25519 or ECDSA P-256")

			request := api.ClientAddRequest{Name: "app", Role: api.Approver, Public: spki}
			_, err = c.ClientAdd(ctx, request)
			wantText(t, err, "public must be a DER SubjectPublicKeyInfo of a supported key type")
			login := &api.LoginBinding{Keys: [][]byte{spki}}
			_, err = c.ClientAdd(ctx, api.ClientAddRequest{Name: "app", Role: api.User, Auth: api.AuthLogin, Login: login})
			wantText(t, err, "login: key 1 is not")
			change := api.GovernRequest{Number: set.Number, Add: []api.OperatorKey{{Name: "dave", Public: spki}}}
			_, err = c.OperatorGovern(ctx, change)
			wantText(t, err, "Ed25519 or ECDSA P-256")
			_, err = transport.NewIdentity(key)
			wantText(t, err, "P-256")
		}
	})
}
