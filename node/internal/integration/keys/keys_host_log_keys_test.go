package keys_test

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

func TestAFollowerThatLagsKeepsTheNewestVersionOfALogKey(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f, ctx := startKeysFixture(t, nodetest.Options{Hosted: true, Configure: func(m *nodetest.Member) { m.Config.LogKeys = []string{"log"} }}), t.Context()
		f.settle()
		f.Network.Delay(f.leader.Host, f.follower.Host, 80*time.Millisecond)
		rotate := func() {
			f.settle()
			f.must(api.KeyRotate, api.KeyRequest{Key: "log"})
		}
		f.create("log", hsm.AES256)
		f.wantCode("disable a new key", clustertest.ErrOf(f.follower.Client().KeyDisable(ctx, api.KeyRequest{Key: "log"})), api.CodeWrongState)
		rotate()
		f.wantCode("delete a new version", clustertest.DeleteAfter(ctx, f.follower.Node, "log@2", time.Hour), api.CodeWrongState)
		rotate()
		f.wantCode("disable a new version", clustertest.ErrOf(f.follower.Client().KeyDisable(ctx, api.KeyRequest{Key: "log@3"})), api.CodeWrongState)
		rotate()
		clustertest.Must(f.t, clustertest.ErrOf(f.follower.Client().KeyDisable(ctx, api.KeyRequest{Key: "log@3"})))
		f.wantCode("disable a version that may be next", clustertest.ErrOf(f.follower.Client().KeyDisable(ctx, api.KeyRequest{Key: "log@5"})), api.CodeNotFound)
	})
}

// A command that a program proposes in an operator's name meets the same guards as the verbs.
func TestProposeAsKeepsALogKey(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := startKeysFixture(t, nodetest.Options{Hosted: true, Configure: func(m *nodetest.Member) { m.Config.LogKeys = []string{"log"} }})
		f.create("log", hsm.AES256)
		f.create("other", hsm.AES256)
		propose := func(body fsm.Body) error {
			return f.follower.ProposeAs(t.Context(), f.Operators[0].Public().Fingerprint(), body)
		}
		f.wantCode("disable", propose(&fsm.KeyState{Name: "log", Disable: true}), api.CodeWrongState)
		f.wantCode("disable with a mark", propose(&fsm.KeyMarkedState{Change: fsm.KeyState{Name: "log", Disable: true}, Mark: "m"}), api.CodeWrongState)
		f.wantCode("delete", propose(&fsm.KeyDelete{Name: "log"}), api.CodeWrongState)
		clustertest.Must(t, propose(&fsm.KeyState{Name: "other", Disable: true}))
		clustertest.Must(t, propose(&fsm.KeyDelete{Name: "other"}))
	})
}
