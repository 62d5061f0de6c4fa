package api_test

import (
	"math"
	"runtime"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// A software device has no queue. A node that does not answer has no load.
func TestTheLoadOfASoftwareDeviceIsShown(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 3, nodetest.Options{})
		m := f.Members[0]
		f.Create(m, "k", hsm.ECDSAP256)
		virtualtime.Sleep(time.Minute)
		for range 100 {
			f.CheckSign(m, "k")
			virtualtime.Sleep(250 * time.Millisecond)
		}
		f.Members[2].Close()
		shown := clustertest.DeviceLoads(t, f)
		if load := shown[0]; load == nil || math.Abs(load.Rate-4) > 0.5 || load.AtOnce != runtime.GOMAXPROCS(0) || load.Capacity != 0 {
			t.Errorf("a device that signs 4 times a second: %+v", load)
		}
		if load := shown[1]; load == nil || load.Rate != 0 {
			t.Errorf("a device that does nothing: %+v", load)
		}
		if shown[2] != nil {
			t.Errorf("a node that is down: %+v", shown[2])
		}
	})
}

// The list of devices says which nodes do not answer, and when each node last reported.
func TestTheListOfDevicesTellsWhoIsSilent(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 3, nodetest.Options{})
		virtualtime.Sleep(time.Minute)
		for i, d := range clustertest.ListedDevices(t, f) {
			if age := time.Since(d.ReportedAt); d.Silent || age < 0 || age > time.Minute {
				t.Errorf("device %d: silent %v, reported %v ago", i, d.Silent, age)
			}
		}
		f.Members[2].Close()
		closed := time.Now()
		virtualtime.Sleep(time.Hour)
		for i, d := range clustertest.ListedDevices(t, f) {
			if d.State != "ready" || d.Silent != (i == 2) || d.ReportedAt.IsZero() || d.ReportedAt.After(closed) != (i != 2) {
				t.Errorf("device %d after node 2 was closed: %s, silent %v, reported at %v", i, d.State, d.Silent, d.ReportedAt)
			}
		}
	})
}
