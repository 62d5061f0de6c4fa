package transitport

import (
	"context"
	"crypto"
	"crypto/rsa"
	"time"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/custodian"
	"github.com/keycustodian/keycustodian/node/internal/httpapi"
)

// nodeCustodian performs key operations with one client's permissions, for the duration of one request.
type nodeCustodian struct {
	custodian.Custodian
	*httpapi.Direct
}

// newCustodian returns a custodian whose API client sends no network requests. Instead, direct calls this node's
// endpoints in process, as the authenticated client.
func newCustodian(direct *httpapi.Direct) nodeCustodian {
	inProcess := client.InProcess(func(ctx context.Context, route string, query, response any) (client.Answer, error) {
		stateAgeSeconds, err := direct.Call(ctx, route, query, response)
		return client.Answer{StateAge: time.Duration(stateAgeSeconds * float64(time.Second))}, err
	})
	return nodeCustodian{custodian.FromClient(inProcess), direct}
}

// HasCommandVersion reads the node's own state, which needs no read barrier.
func (c nodeCustodian) HasCommandVersion(_ context.Context, version uint64) (bool, error) {
	return c.Direct.HasCommandVersion(version), nil
}

// Sign overrides the Sign method of the custodian to avoid fetching the public key, which would need the list
// permission and a read barrier. The handler has already chosen options that match the key's type.
func (c nodeCustodian) Sign(ctx context.Context, key string, digest []byte, options crypto.SignerOpts) ([]byte, error) {
	query := api.SignRequest{Key: key, Inputs: [][]byte{digest}, Hash: api.HashName(options.HashFunc())}
	if _, ok := options.(*rsa.PSSOptions); ok {
		query.Scheme = api.SchemePSS
	}
	var response api.SignResponse
	if _, err := c.Call(ctx, api.KeySign, query, &response); err != nil {
		return nil, err
	}
	return response.Signatures[0], nil
}
