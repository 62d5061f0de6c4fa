package operator_test

import (
	"testing"

	"github.com/keycustodian/keycustodian/internal/dev/testtier"
)

func TestARebuildEndsWithAnOffsiteBackup(t *testing.T) {
	testtier.Long(t)
	inLostSite(t, func(t *testing.T, s *lostSite) {
		s.loseNodes()
		s.rebuild(s.once)
		status, err := s.as(0).Client().ClusterStatus(t.Context())
		must(t, err)
		if loss := status.Offsite; loss.At.IsZero() || loss.Versions+loss.Changes > 0 {
			t.Errorf("after the rebuild: %+v", loss)
		}
	})
}
