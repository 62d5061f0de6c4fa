package keys_test

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

func TestAFollowerThatLagsKeepsTheNewestVersionOfALogKey(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		l, ctx := start(t, nodetest.Options{Hosted: true, Configure: func(m *nodetest.Member) { m.Config.LogKeys = []string{"log"} }}), t.Context()
		l.settle()
		l.Network.Delay(l.leader.Host, l.follower.Host, 80*time.Millisecond)
		rotate := func() {
			l.settle()
			l.must(api.KeyRotate, api.KeyRequest{Key: "log"})
		}
		l.create("log", hsm.AES256)
		l.wantCode("disable a new key", l.follower.DisableKey(ctx, "log"), api.CodeWrongState)
		rotate()
		l.wantCode("delete a new version", l.follower.DeleteKey(ctx, "log@2", time.Hour), api.CodeWrongState)
		rotate()
		l.wantCode("disable a new version", l.follower.DisableKey(ctx, "log@3"), api.CodeWrongState)
		rotate()
		clustertest.Must(l.t, l.follower.DisableKey(ctx, "log@3"))
		l.wantCode("disable a version that may be next", l.follower.DisableKey(ctx, "log@5"), api.CodeNotFound)
	})
}
