package ceremony_test

import (
	"strings"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

// loseDevice replaces a device, and records the old one as lost.
func (r *rekeying) loseDevice() {
	m := r.Members[0]
	clustertest.ReplaceDevice(r.t, r.Cluster, r.Members[2])
	status, _ := clustertest.StatusOn(r.Cluster, m, api.TopicWeakness)
	lost := status.DKEK.FormerDevices[0]
	request := api.RetireRequest{Serial: lost.Serial, Index: lost.Index, Lost: true, Reason: "stolen"}
	_, err := clustertest.Dial(r.Cluster, r.Operators[0], m).Do(r.t.Context(), api.DeviceRetire, request, nil)
	clustertest.Must(r.t, err)
}

func (r *rekeying) warnsOfLostDevice(want bool) {
	r.t.Helper()
	if _, said := clustertest.StatusOn(r.Cluster, r.Members[0], api.TopicWeakness); strings.Contains(said, "is lost with") != want {
		r.t.Errorf("want a warning: %t, and got: %s", want, said)
	}
}

// A lost device is a weakness while a live key was ever under its DKEK.
func TestTheWarningOfALostDeviceEnds(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		r := startRekeying(t, 3, nodetest.Options{})
		m := r.Members[0]
		r.loseDevice()
		for _, name := range []string{"second", "third"} {
			clustertest.RekeyUpTo(r.Cluster, api.RekeyDone)
			r.Create(m, name, hsm.ECDSAP256)
			r.warnsOfLostDevice(true)
		}
		r.Destroy(m, "ec")
		r.Destroy(m, "aes")
		r.warnsOfLostDevice(false)
	})
}

// The state does not know under which DKEK an adopted key was made.
func TestALostDeviceOpensAKeyThatIsAdoptedLater(t *testing.T) {
	testtier.Long(t)
	clustertest.NeedsOwnRaft(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		r := startRekeying(t, 3, nodetest.Options{})
		m, file := r.Members[0], clustertest.Backup(t, r.Cluster)
		r.Create(m, "aside", hsm.ECDSAP256)
		clustertest.LoseLogs(r.Cluster)
		clustertest.RestoreAll(t, r.Cluster, r.Members, file, operator.Restore{AcceptLoss: true})
		r.keysWork()
		r.loseDevice()
		r.Destroy(m, "ec")
		r.Destroy(m, "aes")
		clustertest.RekeyUpTo(r.Cluster, api.RekeyDone)
		clustertest.RekeyUpTo(r.Cluster, api.RekeyDone)
		r.warnsOfLostDevice(false)
		operator, err := clustertest.CallerOf(m.Node, r.Operators[0].Public().Fingerprint())
		clustertest.Must(t, err)
		_, err = clustertest.KeysOf(m.Node).Adopt(t.Context(), operator, clustertest.ObjectSummary(m.Node).Quarantined[0].Slot, "aside")
		clustertest.Must(t, err)
		r.warnsOfLostDevice(true)
	})
}
