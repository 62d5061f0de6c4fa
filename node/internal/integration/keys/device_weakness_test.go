package keys_test

import (
	"context"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/devicekind"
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

func TestADeviceThatTakesNoDKEKIsNotErased(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const why = "its wrapping key can be read"
		f := clustertest.Start(t, 1, nodetest.Options{})
		m := f.Members[0]
		f.Create(m, "k", hsm.ECDSAP256)
		m.Config.Device.Device = struct{ hsm.Device }{m.Device} // no hsm.DKEKChanger, so a rekey would erase it
		m.Config.Device.Inspect = func(context.Context) (string, error) { return devicekind.TakesNoDKEK + why, nil }
		f.RestartReady(m)
		check, err := clustertest.CeremoniesOf(m.Node).CheckRekey(t.Context(), dkek.NodeID{}, dkek.NodeID{})
		if !strings.Contains(fmt.Sprint(check.Obstacles), why) {
			t.Errorf("the check of a rekey finds %q, %v", check.Obstacles, err)
		}
		d := clustertest.DeviceOf(m.Node)
		err = d.Wipe(t.Context(), d.Serial(), false, func(context.Context) error { return nil })
		if !strings.Contains(fmt.Sprint(err), why) {
			t.Fatalf("wipe: %v", err)
		}
		f.CheckSign(m, "k")
	})
}
