package api_test

import (
	"context"
	"net"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// The required sink delays the answer until after the removal.
func TestTheLastApprovalOfOnesOwnRemovalIsAnswered(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 1, nodetest.Options{Operators: 2})
		m, carol := c.Members[0], c.Operators[1]
		withSink(&clustertest.Fixture{Cluster: c, T: t}, m)
		fingerprint := carol.Public().Fingerprint().String()
		var opened api.Ceremony
		clustertest.Call(c, m, api.OperatorGovern, api.GovernRequest{Number: 1, Remove: []string{fingerprint}}, &opened)
		signature, err := fsm.SignMessage(carol.Key, fsm.DomainApproval, opened.Open)
		clustertest.Must(t, err)

		var dials atomic.Int64
		remote, err := client.New(client.Config{
			Key: carol.Key, Addresses: []string{m.Addr()}, Members: []string{m.Fingerprint().String()},
			Dial: func(ctx context.Context, addr string) (net.Conn, error) {
				dials.Add(1)
				return c.Network.Host(clustertest.ClientHost).Dial(ctx, addr)
			},
		})
		clustertest.Must(t, err)
		defer remote.Close()
		approval := api.CeremonySignRequest{ID: opened.ID, Operator: fingerprint, Signature: signature}
		if after, err := remote.CeremonyApprove(t.Context(), approval); err != nil || after.State != api.CeremonyDone {
			t.Fatalf("the ceremony is %q: %v", after.State, err)
		}
		for _, cut := range []bool{false, true} {
			virtualtime.Sleep(time.Millisecond)
			before := dials.Load()
			if _, err := remote.Do(t.Context(), api.ClientList, nil, nil); err == nil {
				t.Error("the removed operator is served")
			}
			if got := dials.Load() > before; got != cut {
				t.Errorf("the connection is cut: %v, want %v", got, cut)
			}
			virtualtime.Sleep(3 * time.Second)
		}
	})
}
