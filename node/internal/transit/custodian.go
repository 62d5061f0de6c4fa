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

// ofClient has the methods of the result of [agent.FromClient].
type ofClient interface {
	agent.Custodian
	agent.Marker
	agent.Certifier
	agent.Scheduler
	agent.HMACer
	batch.Custodian
}

// custodian has the keys of one client, for one request.
type custodian struct {
	ofClient
	*httpapi.Direct
}

func newCustodian(direct *httpapi.Direct) custodian {
	inProcess := client.InProcess(func(ctx context.Context, route string, query, answer any) (client.Answer, error) {
		age, err := direct.Call(ctx, route, query, answer)
		return client.Answer{StateAge: time.Duration(age * float64(time.Second))}, err
	})
	return custodian{agent.FromClient(inProcess).(ofClient), direct}
}

// Sign differs from a client's in that it does not fetch the public key, which needs the right to list and a read
// barrier. The handler has chosen the options for the key's type.
func (c custodian) Sign(ctx context.Context, key string, digest []byte, options crypto.SignerOpts) ([]byte, error) {
	query := api.SignRequest{Key: key, Inputs: [][]byte{digest}, Hash: api.HashName(options.HashFunc())}
	if _, ok := options.(*rsa.PSSOptions); ok {
		query.Scheme = api.SchemePSS
	}
	var answer api.SignResponse
	if _, err := c.Call(ctx, api.KeySign, query, &answer); err != nil {
		return nil, err
	}
	return answer.Signatures[0], nil
}
