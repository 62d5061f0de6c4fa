package transit_test

import (
	"context"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/custodian"
	"github.com/keycustodian/keycustodian/node/transit"
)

func TestRewrapConfirmsTheNewestVersionOnce(t *testing.T) {
	var asked atomic.Int32
	nodes := client.InProcess(func(_ context.Context, _ string, query, answer any) (client.Answer, error) {
		if q, ok := query.(api.EncryptRequest); ok {
			if q.Confirm {
				asked.Add(1)
			}
			made := answer.(*api.EncryptResponse)
			if made.Version = 1; q.Confirm || q.Key == "db/k@2" { // any other request reaches a node that lags
				made.Version = 2
			}
		}
		return client.Answer{}, nil
	})
	s := &served{TB: t, Handler: transit.New(transit.Config{Custodian: custodian.FromClient(nodes)})}
	item, want := object("ciphertext", "vault:v1:"+b64("old")), "vault:v2:"
	_, got := s.ask("PUT db/rewrap/k", `{"batch_input":[`+strings.Repeat(item+",", 39)+item+"]}")
	if asked.Load() != 1 || strings.Count(fmt.Sprint(got), want) != 40 || got["warnings"] != nil {
		t.Errorf("%d confirmations, %v", asked.Load(), got)
	}
}
