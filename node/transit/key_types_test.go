package transit_test

import (
	"cmp"
	"context"
	"net/http"
	"testing"

	"github.com/keycustodian/keycustodian/internal/keys/keytype"
	"github.com/keycustodian/keycustodian/internal/keys/keytype/keytypetest"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/transit"
)

// makesAll is a custodian without keys that accepts a new key of any type.
type makesAll struct {
	noCluster
	made string // the last type
}

func (*makesAll) Key(context.Context, string) (api.Key, error) {
	return api.Key{}, &api.Error{Code: api.CodeNotFound}
}

func (m *makesAll) CreateKey(_ context.Context, request api.KeyCreateRequest) (api.Key, error) {
	m.made = request.Type
	return api.Key{Name: request.Name, Type: request.Type}, nil
}

// Supported means that a key can be made.
func TestEveryKeyTypeIsSupportedOrRefused(t *testing.T) {
	custodian := new(makesAll)
	s := &served{TB: t, Handler: transit.New(transit.Config{Custodian: custodian})}
	keytypetest.CheckSupport(t,
		"rsa-2048 rsa-3072 rsa-4096 ecdsa-p256 ecdsa-p384 ecdsa-p521 ed25519 aes-128 aes-256 hmac-256 hmac-384 hmac-512 mldsa-44 mldsa-65 mldsa-87"+
			" ecdsa-brainpoolp256r1 ecdsa-brainpoolp384r1 ecdsa-brainpoolp512r1 ecdsa-secp256k1",
		"rsa-1024 ecdsa-p192 ecdsa-p224 aes-192",
		func(row keytype.Type) bool {
			name := cmp.Or(map[string]string{"aes-128": "aes128-gcm96", "aes-192": "aes192-gcm96", "aes-256": "aes256-gcm96"}[row.Name], row.Name)
			request := object("type", name)
			if row.Family == keytype.HMAC {
				request = object("type", "hmac", "key_size", row.Bits/8)
			}
			status, _ := s.ask("PUT db/keys/new", request)
			return status == http.StatusOK && custodian.made == row.Name
		})
}
