package ceremony_test

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/safety"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

func recordLoss(c *nodetest.Cluster, serial string) {
	proven, _ := c.Leader().View().ProvenSharing()
	loss := api.RetireRequest{Serial: serial, KCV: proven.KCV.String(), Lost: true, Reason: "stolen"}
	clustertest.Call(c, c.Leader(), api.DeviceRetire, loss, nil)
}

func serialOf(m *nodetest.Member) string {
	row, _ := m.View().Member(m.ID())
	return row.Device.Serial
}

func wantLostRefusal(t *testing.T, err error, serial string) {
	t.Helper()
	if !errors.Is(err, fsm.WrongState) || !strings.Contains(err.Error(), "device "+serial+", which is recorded") {
		t.Fatalf("want a refusal because of the lost device %s, got %v", serial, err)
	}
}

// A restore can make a stolen machine a member again, and one operator can record a device as lost falsely.
func TestARekeyGivesALostDeviceTheDKEKOnlyIfThatIsAccepted(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		r := startRekeying(t, 3, nodetest.Options{})
		stolen, serial := r.Members[2], serialOf(r.Members[2])
		recordLoss(r.Cluster, serial)
		wantWeakness(t, r.Cluster, stolen.Name+" still uses this device")
		check, err := clustertest.CeremoniesOf(r.Leader().Node).CheckRekey(t.Context(), dkek.NodeID{}, dkek.NodeID{})
		if clustertest.Must(t, err); !slices.Contains(check.Warnings, safety.LostDeviceWarning(stolen.Name, serial)) {
			t.Errorf("the check warns of %q", check.Warnings)
		}
		for _, notLost := range [][]string{nil, {"another"}} {
			_, err := clustertest.CeremoniesOf(r.Leader().Node).OpenRekey(t.Context(), node.CeremonyOptions{NotLost: notLost})
			wantLostRefusal(t, err, serial)
		}

		accepting := node.CeremonyOptions{NotLost: []string{serial}}
		r.stepWith(clustertest.CeremoniesOf(r.Leader().Node).OpenRekey, accepting)
		for range 3 { // the rewrap, and the refills of the other devices
			clustertest.RekeyStep(r.Cluster)
		}
		_, err = clustertest.CeremoniesOf(stolen.Node).OpenProvision(t.Context(), node.CeremonyOptions{})
		wantLostRefusal(t, err, serial)
		if kcv := clustertest.DeviceKCV(t, stolen); kcv != r.first {
			t.Fatalf("the lost device has the DKEK %v", kcv)
		}
		r.stepWith(clustertest.CeremoniesOf(stolen.Node).OpenProvision, accepting)
		wantAccess(r.Cluster, api.ProtectionBad)
		wantWeakness(t, r.Cluster, fmt.Sprint("is lost with the DKEK ", clustertest.DeviceKCV(t, r.Members[0])))
	})
}

func TestHoldersReleaseNoShareToADeviceThatIsLostAfterTheOpening(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		m := clustertest.BlankDevice(c, c.Members[2])
		virtualtime.Sleep(5 * time.Second)
		id, serial := clustertest.OpenProvision(t, m, node.CeremonyOptions{}), serialOf(m)
		recordLoss(c, serial)
		c.Approve(id, 1)
		virtualtime.Sleep(time.Minute)
		if row, _ := c.Leader().View().Ceremony(id); len(row.Releases) > 0 || row.Outcome == fsm.OutcomeSuccess {
			t.Fatalf("%d shares were released, and the outcome is %q", len(row.Releases), row.Outcome)
		}
		var shown api.Ceremony
		clustertest.Call(c, c.Leader(), api.CeremonyShow, api.CeremonyQuery{ID: id.String()}, &shown)
		if !strings.Contains(fmt.Sprint(shown.Waiting), "recorded as lost") {
			t.Errorf("the ceremony does not report why it waits: %+v", shown.Waiting)
		}
		clustertest.Deny(t, c, id)

		id = clustertest.OpenProvision(t, m, node.CeremonyOptions{NotLost: []string{serial}})
		clustertest.Call(c, c.Leader(), api.CeremonyShow, api.CeremonyQuery{ID: id.String()}, &shown)
		if !slices.Contains(shown.Warnings, safety.LostDeviceWarning(m.Name, serial)) {
			t.Errorf("the warnings are %q", shown.Warnings)
		}
		c.Approve(id, 1)
		c.Done(id)
	})
}

func TestALostScratchDeviceGetsNoDKEK(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		card := newScratchCard()
		c, m := clustertest.StartScratch(t, 2, card.open)
		info, err := card.Info(t.Context())
		clustertest.Must(t, err)
		virtualtime.Sleep(15 * time.Second)
		recordLoss(c, info.Serial)
		_, err = clustertest.OpenDrillAt(c, m)
		wantLostRefusal(t, err, info.Serial)
	})
}

// A reshare makes a stolen share worthless, so a record of a loss must not block it needlessly.
func TestALostDeviceOrPlaceholderBlocksNoReshare(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		for _, serial := range []string{serialOf(c.Members[2]), "memory", fsm.NoDevice} {
			recordLoss(c, serial)
		}
		if row := clustertest.Reshare(t, c, node.CeremonyOptions{}); row.Outcome != fsm.OutcomeSuccess {
			t.Errorf("the reshare ended as %q: %s", row.Outcome, row.Detail)
		}
	})
}
