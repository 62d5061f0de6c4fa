package ceremony_test

import (
	"context"
	"errors"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// reshareAt returns a cluster and a member at which a whole reshare happens when it first reaches a point.
func reshareAt(t *testing.T, point string) (*nodetest.Cluster, *nodetest.Member) {
	c := nodetest.Start(t, 3)
	var done atomic.Bool
	m := c.Follower()
	clustertest.OnFailpoint(m.Node, func(_ context.Context, at string) error {
		if at == point && !done.Swap(true) {
			clustertest.Reshare(t, c, node.CeremonyOptions{})
			virtualtime.Sleep(time.Second) // the holders erase their former shares
		}
		return nil
	})
	t.Cleanup(func() {
		if !done.Load() {
			t.Errorf("nobody gets to: %s", point)
		}
	})
	return c, m
}

// Holders that have erased a replaced share must not be taken for holders without a share.
func TestAReshareDuringARequestCausesNoFalseAlarm(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		_, m := reshareAt(t, "viewed")
		check, err := clustertest.CeremoniesOf(m.Node).CheckRekey(t.Context(), dkek.NodeID{}, dkek.NodeID{})
		if err != nil || len(check.Obstacles) > 0 {
			t.Errorf("the check of a rekey: %q, %v", check.Obstacles, err)
		}
	})
	synctest.Test(t, func(t *testing.T) {
		_, m := reshareAt(t, "viewed")
		if _, err := clustertest.CeremoniesOf(m.Node).OpenReshare(t.Context(), node.CeremonyOptions{}); err != nil {
			t.Errorf("another reshare: %v", err)
		}
	})
	synctest.Test(t, func(t *testing.T) {
		c, m := reshareAt(t, "viewed")
		clustertest.Call(c, m, api.DeviceWipe, clustertest.WipeRequest(t, c.Operators[0], m), nil)
	})
}

// The recipients have signed their entries for the former sharing, so only a new request can succeed.
func TestARefusalNamesTheReshareThatSupersededItsSource(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		_, m := reshareAt(t, "prepared")
		_, err := clustertest.CeremoniesOf(m.Node).OpenDrill(t.Context(), node.CeremonyOptions{})
		if !errors.Is(err, fsm.Conflict) || !strings.Contains(err.Error(), "replaced in the meantime: open the ceremony again") {
			t.Errorf("the first request: %v", err)
		}
		_, err = clustertest.CeremoniesOf(m.Node).OpenDrill(t.Context(), node.CeremonyOptions{})
		clustertest.Must(t, err)
	})
	synctest.Test(t, func(t *testing.T) {
		_, m := reshareAt(t, "prepared")
		_, err := clustertest.CeremoniesOf(m.Node).OpenDrill(t.Context(), node.CeremonyOptions{Expires: time.Millisecond})
		if !errors.Is(err, fsm.Expired) || strings.Contains(err.Error(), "open the ceremony again") {
			t.Errorf("a refusal with another cause: %v", err)
		}
	})
}
