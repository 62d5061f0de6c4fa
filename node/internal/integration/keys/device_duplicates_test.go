package keys_test

import (
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/hsmtest"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/device"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// plantLostKey restarts m with an object in its device that request created in another incarnation
// of the cluster, as after a restore from an older backup.
func plantLostKey(f *clustertest.Fixture, m *nodetest.Member, request fsm.RequestID, keyType hsm.KeyType) {
	f.T.Helper()
	m.Close()
	f.Objects(m) // logs in
	attributes := hsm.Attributes{Label: "k@1", Tag: tagFor(request, 7, 1)}
	if _, err := m.Device.Unwrapped().Generate(f.T.Context(), 5, keyType, attributes); err != nil {
		f.T.Fatal(err)
	}
	m.Start()
	f.Leader()
	f.AwaitDevice(m)
	virtualtime.Sleep(time.Minute)
}

// wantOnlyCopy checks that the object of plantLostKey is reported, and prevents an erasure.
func wantOnlyCopy(t *testing.T, m *nodetest.Member) {
	t.Helper()
	d := clustertest.DeviceOf(m.Node)
	if err := d.CheckSafeToErase(t.Context()); err == nil || !strings.Contains(err.Error(), "in slot 5") {
		t.Errorf("CheckSafeToErase = %v, want a refusal that names slot 5", err)
	}
	if q, err := d.QuarantinedKeys(t.Context(), true); err != nil || len(q.Keys) != 1 || q.Keys[0].Label != "k@1" {
		t.Errorf("QuarantinedKeys = %+v, %v, want k@1", q, err)
	}
}

// After a restore, a repeated request creates a second key. Its blob is no backup of the first one.
func TestAQuarantinedDuplicateBlocksAnErasure(t *testing.T) {
	t.Parallel()
	for name, types := range map[string]struct{ committed, lost hsm.KeyType }{
		"key pair":     {hsm.ECDSAP256, hsm.ECDSAP256},
		"symmetric":    {hsm.AES256, hsm.AES256},
		"another type": {hsm.ECDSAP256, hsm.AES256},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := clustertest.Start(t, 1, nodetest.Options{Slots: 6})
				m := f.Members[0]
				f.Create(m, "k", types.committed)
				plantLostKey(f, m, clustertest.FirstVersion(m, "k").Request, types.lost)
				wantOnlyCopy(t, m)

				d := clustertest.DeviceOf(m.Node)
				device.InvalidateSlotsForTest(d) // as for a device without the cluster's DKEK
				if err := d.CheckSafeToErase(t.Context()); err == nil || !strings.Contains(err.Error(), "in slot 5") {
					t.Errorf("CheckSafeToErase without a slot table = %v, want a refusal that names slot 5", err)
				}

				clustertest.Must(t, d.Slots().ScanIfNeeded(t.Context()))
				virtualtime.Sleep(time.Minute) // a symmetric key is quarantined only after its proof has failed
				clustertest.Must(t, d.DeleteQuarantined(t.Context(), 5))
				clustertest.Must(t, d.CheckSafeToErase(t.Context()))
			})
		})
	}
}

// After a restore, a repeated request may fail and be aborted. That does not affect its first key.
func TestAnAbortSparesAKeyOfAnotherIncarnation(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 3, nodetest.Options{Slots: 6})
		m, other, request := f.Members[1], f.Members[2], clustertest.RequestID(5)
		plantLostKey(f, m, request, hsm.ECDSAP256)
		abortOn := func(member *nodetest.Member) {
			abort := &fsm.Abort{Request: request, Incarnation: 1, Index: 1, Node: member.ID()}
			_, err := clustertest.LocalOf(member.Node).ProposeAsSelf(t.Context(), abort)
			clustertest.Must(t, err)
			virtualtime.Sleep(time.Minute)
		}

		// The Abort stays in the state while the device of its node is unavailable.
		other.Device.Plan(hsmtest.Plan{Times: -1, Err: hsm.ErrGone})
		abortOn(other)
		wantOnlyCopy(t, m)
		other.Device.Heal()
		f.Eventually("the Abort is confirmed", func() bool {
			_, aborted := m.View().Aborted(request)
			return !aborted
		})

		abortOn(m)
		wantOnlyCopy(t, m)
	})
}
