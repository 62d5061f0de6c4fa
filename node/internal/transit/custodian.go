package transit

import (
	"context"
	"crypto"
	"crypto/rsa"
	"time"

	"github.com/keycustodian/keycustodian/node/agent"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/internal/batch"
	"github.com/keycustodian/keycustodian/node/internal/httpapi"
)

// clientCustodian has the methods of the result of [agent.FromClient].
type clientCustodian interface {
	agent.Custodian
	agent.Marker
	agent.Certifier
	agent.Scheduler
	agent.HMACer
	batch.Custodian
}

// custodian has the keys of one client, for one request.
type custodian struct {
	clientCustodian
	*httpapi.Direct
}

func newCustodian(direct *httpapi.Direct) custodian {
	inProcess := client.InProcess(func(ctx context.Context, route string, query, response any) (client.Answer, error) {
		age, err := direct.Call(ctx, route, query, response)
		return client.Answer{StateAge: time.Duration(age * float64(time.Second))}, err
	})
	return custodian{agent.FromClient(inProcess).(clientCustodian), direct}
}

// Sign differs from a client's in that it does not fetch the public key, which needs the right to list and a read
// barrier. The handler has chosen the options for the key's type.
func (c custodian) Sign(ctx context.Context, key string, digest []byte, options crypto.SignerOpts) ([]byte, error) {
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
