package members_test

import (
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

func TestAFenceIsLiftedWhenTheLeaderSendsTheRestoredState(t *testing.T) {
	t.Parallel()
	runSwitchTest(t, nodetest.Options{}, func(f *switchFixture) {
		isFenced := func() bool { return clustertest.LocalOf(f.c.Node).FencedErr() != nil }
		clustertest.Must(f.t, clustertest.LocalOf(f.c.Node).Fence())
		base := f.a.View()
		f.hold(f.a)
		f.hold(f.b)
		r := f.planRestore(base, f.a, f.b, f.c)
		r.stageAll()
		virtualtime.Sleep(time.Minute + time.Second)
		if !isFenced() {
			f.t.Fatal("staging has lifted the fence")
		}

		clustertest.Must(f.t, r.switchAt(f.a))
		clustertest.Must(f.t, r.switchAt(f.b))
		f.Eventually("the fence is lifted", func() bool { return !isFenced() })
		f.c.Restart()
		f.Eventually("the node is ready", func() bool { return f.c.Ready() == nil })
		clustertest.CheckSignAt(f.t, f.c, "k-0")

		// A later restore gives the node up. The earlier one must not lift that fence.
		clustertest.Must(f.t, clustertest.LocalOf(f.c.Node).Fence())
		f.c.Restart()
		virtualtime.Sleep(2 * time.Minute)
		if !isFenced() {
			f.t.Error("the same restore has lifted a second fence")
		}
	})
}
