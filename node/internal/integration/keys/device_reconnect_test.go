package keys_test

import (
	"bytes"
	"log/slog"
	"strings"
	"sync"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/hsmtest"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// lines collects what members log.
type lines struct {
	mu   sync.Mutex
	text bytes.Buffer
}

func (l *lines) Write(p []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text.Write(p)
}

func (l *lines) String() string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text.String()
}

// A node that starts without its device does not say how many keys it should hold, as nobody has
// counted them. Its log says when the device is there again.
func TestADeviceThatComesBack(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		log := &lines{}
		f := clustertest.Start(t, 1, nodetest.Options{Logger: slog.New(slog.NewTextHandler(log, nil))})
		m := f.Members[0]
		f.Create(m, "k", hsm.ECDSAP256)
		back := func() int { return strings.Count(log.String(), "device: can be used") }
		before := back()
		m.Close()
		m.Device.Plan(hsmtest.Plan{Op: hsmtest.OpInfo, Times: -1, Err: hsm.ErrGone})
		m.Start()
		f.Leader()
		b := clustertest.NewBrowser(t, f.Cluster, f.Operators[0].Key)
		device := func() api.Device { return clustertest.Decode[api.Devices](t, b.Get(m, "/v1/devices")).Devices[0] }
		f.Eventually("the device is gone", func() bool { return device().State == "gone" })
		if r := device().Restored; r != nil {
			t.Errorf("without its device it counts %+v", *r)
		}
		if back() != before {
			t.Error("the log calls the device back")
		}
		m.Device.Heal()
		f.Eventually("the keys are counted", func() bool { r := device().Restored; return r != nil && r.Total == 1 && r.Done == 1 })
		if back() != before+1 {
			t.Error("the log does not say that the device is back")
		}
	})
}
