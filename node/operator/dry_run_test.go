package operator_test

import (
	"os"
	"testing"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/node/operator/trust"
)

func TestDryRunAfterASetupWritesNothing(t *testing.T) {
	testtier.Long(t)
	inLostSite(t, func(t *testing.T, s *lostSite) {
		bob := s.people[1]
		bob.folder = t.TempDir() // another machine, which has no cluster file
		s.setup.NoWait, s.setup.DKEK = true, nil
		_, err := s.as(1).PlanSetup(trust.WithDryRun(t.Context()), s.setup)
		must(t, err)
		if files, _ := os.ReadDir(bob.folder); len(files) > 0 {
			t.Errorf("the dry run has written %v", files)
		}
	})
}
