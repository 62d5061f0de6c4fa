package node_test

import (
	"bytes"
	"log/slog"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

func TestAnUnwipedBuildIsLoggedOnce(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		log := &clustertest.LockedBuffer{}
		nodetest.StartWith(t, 1, nodetest.Options{Logger: slog.New(slog.NewTextHandler(log, nil))})
		virtualtime.Sleep(10 * time.Minute)
		want := 1
		if secret.WipesTemporaries() {
			want = 0
		}
		if got := bytes.Count(log.Bytes(), []byte("GOEXPERIMENT=runtimesecret")); got != want {
			t.Errorf("%d warnings, want %d", got, want)
		}
	})
}
