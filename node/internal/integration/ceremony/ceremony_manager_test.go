package ceremony_test

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/node/internal/ceremony"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// A node that lags can find a ceremony closed without having seen it open, and then starts no runner
// for it. The test reproduces that state by storing a secret after the runner has exited.
func TestSecretsOfAClosedCeremonyAreWipedWithoutARunner(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 1)
		m := c.Members[0]
		manager := clustertest.CeremoniesOf(m.Node)
		sharing, _ := m.View().ProvenSharing()
		virtualtime.Sleep(5 * time.Second)

		wantWiped := func(what string) {
			t.Helper()
			drill, err := clustertest.OpenDrillAt(c, m) // wakes the manager
			clustertest.Must(t, err)
			c.Done(drill)
			if ceremony.HasSecretsForTest(manager, sharing.Ceremony) {
				t.Errorf("%s of a closed ceremony remained in memory", what)
			}
		}

		subShares, err := dkek.Deal(&sharing.Plan, m.ID(), nil)
		clustertest.Must(t, err)
		ceremony.DealForTest(manager, sharing.Ceremony, subShares)
		wantWiped("the sub-shares")

		key, err := dkek.NewRecipientKey(dkek.HybridSuite())
		clustertest.Must(t, err)
		ceremony.SetRecipientKeyForTest(manager, sharing.Ceremony, key)
		wantWiped("the recipient key")
	})
}
