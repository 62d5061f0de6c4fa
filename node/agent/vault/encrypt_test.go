package vault_test

import (
	"context"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/keycustodian/keycustodian/node/agent"
	"github.com/keycustodian/keycustodian/node/agent/vault"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

func TestRewrapAsksOnceAndWorksWithOlderNodes(t *testing.T) {
	for _, older := range []bool{false, true} {
		var asked atomic.Int32
		nodes := client.InProcess(func(_ context.Context, _ string, query, answer any) (client.Answer, error) {
			if q, ok := query.(api.EncryptRequest); ok {
				if q.Confirm {
					if asked.Add(1); older {
						return client.Answer{}, &api.Error{Code: api.CodeBadRequest}
					}
				}
				made := answer.(*api.EncryptResponse)
				if made.Version = 1; q.Confirm || q.Key == "db/k@2" { // any other request reaches a node that lags
					made.Version = 2
				}
			}
			return client.Answer{}, nil
		})
		s := &served{TB: t, Handler: vault.New(vault.Config{Custodian: agent.FromClient(nodes)})}
		item, want := object("ciphertext", "vault:v1:"+b64("old")), "vault:v2:"
		if older {
			want = "vault:v1:"
		}
		_, got := s.ask("PUT db/rewrap/k", `{"batch_input":[`+strings.Repeat(item+",", 39)+item+"]}")
		if asked.Load() != 1 || strings.Count(fmt.Sprint(got), want) != 40 || (got["warnings"] != nil) != older {
			t.Errorf("older node %t: %d confirmations, %v", older, asked.Load(), got)
		}
	}
}
