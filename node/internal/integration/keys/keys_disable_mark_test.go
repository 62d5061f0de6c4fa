package keys_test

import (
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/transport"
)

// An agent disables without a mark after this refusal, within the time of its client's request.
func TestAnOlderClusterRefusesMarksAtOnce(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		m := (&nodetest.Cluster{T: t, Network: transport.NewMemory()}).NewMember()
		m.Config.Memory.ReadUpTo(fsm.MinCommandVersion(fsm.KindKeyMarkedState) - 1)
		m.Start()
		t.Cleanup(func() {
			m.Close()
			time.Sleep(time.Minute) // see nodetest: some goroutines end by their own timeouts
		})
		_, err := m.Init(t.Context(), node.InitOptions{Name: "old", Operators: []fsm.Operator{nodetest.NewOperator("alice").Public()}})
		clustertest.Must(t, err)
		began := time.Now()
		if err := m.DisableMarked(t.Context(), "k", "x"); !errors.Is(err, fsm.WrongState) || time.Since(began) > time.Second {
			t.Errorf("after %v: %v", time.Since(began), err)
		}
	})
}
