package keys_test

import (
	"context"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/hsmtest"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/device"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// watched counts how often a device's objects are all gone through.
type watched struct {
	*hsmtest.Faulty
	listings *atomic.Int32
}

func (w watched) List(ctx context.Context) ([]hsm.Object, error) {
	w.listings.Add(1)
	return w.Faulty.List(ctx)
}

func (w watched) Select(ctx context.Context, wants func(hsm.Summary) bool) ([]hsm.Object, error) {
	w.listings.Add(1)
	return w.Faulty.Select(ctx, wants)
}

// No node goes through all versions, or all objects of its device, for a change of one key.
func TestAChangeOfOneKeyLooksAtNoOther(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 3, nodetest.Options{})
		var listings atomic.Int32
		for _, m := range f.Members {
			m.Close()
			m.Config.Device.Device = watched{m.Device, &listings}
			m.Start()
		}
		clustertest.AwaitDevices(f.Cluster)
		clustertest.MakeKeys(t, f.Leader(), "k", 3)
		virtualtime.Sleep(time.Minute)
		began, listed := time.Now(), listings.Load()
		f.Create(f.Leader(), "new", hsm.ECDSAP256)
		clustertest.Call(f.Cluster, f.Follower(), api.KeyRotate, api.KeyRequest{Key: "new"}, &api.Key{})
		clustertest.Call(f.Cluster, f.Follower(), api.KeyDelete, api.KeyDeleteRequest{Key: "new@1", AfterSeconds: new(int64(0))}, &api.Key{})
		virtualtime.Sleep(time.Minute)
		if more := listings.Load() - listed; more != 0 || listed == 0 {
			t.Errorf("devices were listed %d times at the start, and %d times since", listed, more)
		}
		for _, m := range f.Members {
			if at := device.ComparedAllForTest(clustertest.DeviceOf(m.Node)); !at.Before(began) {
				t.Errorf("%s has compared all versions", m.Name)
			}
			key, _ := m.View().Key("new")
			if v, _ := m.View().Version(key.ID, 1); v.State != fsm.Destroyed || len(f.Objects(m)) != 4 || m.View().VersionsPerNode()[m.ID()] != 4 {
				t.Errorf("%s: the version is %s, with %d objects, of which the cluster knows %d",
					m.Name, v.State, len(f.Objects(m)), m.View().VersionsPerNode()[m.ID()])
			}
		}
	})
}

// A node that starts proves its keys again. It does not tell the cluster that it has lost them meanwhile.
func TestARestartLeavesTheCoverageAlone(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 3, nodetest.Options{})
		leader, m := f.Leader(), f.Follower()
		clustertest.MakeKeys(t, leader, "k", 5)
		f.Eventually("it holds all", func() bool { return leader.View().VersionsPerNode()[m.ID()] == 5 })
		clustertest.Must(t, clustertest.TakeSnapshot(m.Node))
		m.Close()
		m.Device.Hook(func(call hsmtest.Call) {
			if call.Op == hsmtest.OpSign {
				time.Sleep(time.Second)
			}
		}, nil)
		m.Start()
		f.Eventually("all are proven", func() bool {
			if covered := leader.View().VersionsPerNode()[m.ID()]; covered != 5 {
				t.Fatalf("the cluster believes that it holds %d", covered)
			}
			return m.RestoreProgress().Done == 5
		})
	})
}

// Keys that no device has room for are no fault, unless the devices that would load them are away.
func TestKeysBeyondTheSlotsAreLoadedOnDemand(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const slots, keys = 4, 20
		f := clustertest.Start(t, 3, nodetest.Options{Slots: slots})
		for i := range keys {
			f.Create(f.Leader(), fmt.Sprint("k", i), hsm.ECDSAP256)
		}
		spec := api.KeyCreateRequest{Name: "everywhere", Type: "ecdsa-p256", Copies: 3}
		clustertest.Call(f.Cluster, f.Leader(), api.KeyCreate, spec, &api.Key{})
		gone := f.Follower()
		for round := range 2 {
			for _, m := range f.Members {
				for i := range 2 * slots {
					f.CheckSign(m, fmt.Sprint("k", round*slots+i))
				}
			}
			virtualtime.Sleep(5 * time.Second)
			if status, said := clustertest.StatusOn(f.Cluster, f.Leader(), api.TopicCopies); said != "" || status.Keys.OnDemand < keys-3*slots {
				t.Errorf("%+v: %s", status.Keys, said)
			}
		}
		gone.Crash()
		virtualtime.Sleep(time.Minute)
		if status, said := clustertest.StatusOn(f.Cluster, f.Leader(), api.TopicCopies); status.Keys.Short != 1 || !strings.Contains(said, "1 key version is") {
			t.Errorf("without %s: %+v: %s", gone.Name, status.Keys, said)
		}
	})
}

// A full device that has refused a key will not load it for a use.
func TestARefusedKeyIsNotLoadedOnDemand(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const slots = 4
		f := clustertest.Start(t, 3, nodetest.Options{Slots: slots})
		for i := range slots {
			f.Create(f.Leader(), fmt.Sprint("k", i), hsm.ECDSAP256)
		}
		refusing := f.Follower()
		virtualtime.Sleep(5 * time.Second)
		refusing.Device.Plan(hsmtest.Plan{Op: hsmtest.OpUnwrap, Flavour: hsmtest.NotDone, Err: hsm.ErrBadBlob})
		if _, err := f.Leader().CreateKey(t.Context(), node.KeySpec{Name: "everywhere", Type: hsm.ECDSAP256, Copies: 3}); err == nil {
			t.Fatal("all devices have it")
		}
		f.Create(f.Leader(), "more", hsm.ECDSAP256)
		f.Create(f.Leader(), "most", hsm.ECDSAP256)
		virtualtime.Sleep(15 * time.Second)
		if status, _ := clustertest.StatusOn(f.Cluster, f.Leader(), api.TopicCopies); status.Keys.Short != 1 {
			t.Errorf("%+v", status.Keys)
		}
	})
}
