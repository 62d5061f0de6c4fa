package device_test

import (
	"context"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/dev/virtualtime"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// Status shows a weakness soon after the key that causes it, however long its text is. A check that fails
// does not look like one that found nothing.
func TestWeaknessFollowsTheKeys(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 1, nodetest.Options{})
		m := f.Members[0]
		var step atomic.Int32
		m.Config.Device.Inspect = func(context.Context) (string, error) {
			if step.Load() == 2 {
				return "", hsm.ErrGone
			}
			return strings.Repeat("readable ", 50*int(step.Load())), nil
		}
		f.RestartReady(m)
		virtualtime.Sleep(10 * time.Second)
		for _, want := range []string{"readable", "unknown"} {
			step.Add(1)
			f.Create(m, want, hsm.AES256)
			virtualtime.Sleep(2 * time.Second)
			if _, said := clustertest.StatusOn(f.Cluster, m, api.TopicWeakness); !strings.Contains(said, want) {
				t.Errorf("status does not say %q:\n%s", want, said)
			}
		}
	})
}
