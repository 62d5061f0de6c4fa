package safety_test

import (
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/safety"
)

// Only the device of a can hold the key, and all three shares are good.
func TestNodesAndPlansAgreeOnTheLastDevice(t *testing.T) {
	f := at(api.RekeyDeal, "GGG", "")
	f.Devices[1].Types, f.Devices[2].Types = []hsm.KeyType{hsm.AES256}, []hsm.KeyType{hsm.AES256}
	planned := safety.NewProjection(api.Status{KeyClasses: f.KeyClasses()})
	planned.Remove(a.String())
	want := planned.DescribeLostKeys()
	if want == "" || f.DescribeLostKeys(b) != "" {
		t.Fatalf("a plan loses %q without a, and a node %q without b", want, f.DescribeLostKeys(b))
	}

	removal := &fsm.CeremonyRequest{Permit: &fsm.Permit{Remove: &fsm.RemoveTerms{Node: a}}}
	for _, responds := range []bool{true, false} {
		f.Devices[0].Responsive = responds
		if got := strings.Join(f.CeremonyWarnings(removal, nil), "\n"); !says(got, want+": those keys are unusable") {
			t.Errorf("responds %t: the approvers read %q", responds, got)
		}
		if loss := f.RemovalLoss(a); loss != nil {
			t.Errorf("responds %t: refused although another device can be provisioned: %+v", responds, loss)
		}
	}
}

func TestFormerDevicesAreKeptWhileTheSharesAreLost(t *testing.T) {
	for shares, want := range map[string]string{"GGD": "", "GAA": "", "GDD": "do not wipe", "GDD+": "do not wipe"} {
		f := at(api.RekeyDeal, shares, "")
		st := api.Status{KeyClasses: f.KeyClasses(), DKEK: api.DKEK{Recovery: &api.KeyRecovery{Way: f.RecoveryMethod()}}}
		if got := safety.KeepDevicesAdvice(&st); !says(got, want) {
			t.Errorf("%s: got %q, want %q", shares, got, want)
		}
	}
}

func TestTheDKEKOfAPreviousClusterIsNotCalledImported(t *testing.T) {
	st := healthy()
	st.DKEK.Origin, st.RebuiltFrom = "imported", []string{"lost"}
	for _, row := range safety.Protections(st) {
		isAccess := row.Name == api.ProtectionDKEKAccess
		if strings.Contains(row.Text, "import") || strings.Contains(row.Text, "the previous cluster") != isAccess {
			t.Errorf("%s: %s", row.Name, row.Text)
		}
	}
}
