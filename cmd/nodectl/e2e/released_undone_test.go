package e2e

import (
	"testing"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/node"
)

// A node starts after a release's recovery, and still knows which backup each of the two fetchers has stored.
func TestReleasedNodeStartsAfterItsRecovery(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	eachSample(t, "undone.tar.gz", func(s sample) {
		s.startPlanned(0)
		bob := s.operator("bob.json", "bob.pem").Client()

		// The newest backup is that of the second fetcher, so only the first fetcher's own record has its backup.
		status, _, err := bob.Status(s.t.Context())
		s.must(err)
		if got := status.Offsite; got == nil || got.StoredBy != "first" || len(got.Fetchers) != 2 {
			s.t.Errorf("the off-site backup is %+v, want that of the first of two fetchers", got)
		}
	})
}

// A release's recovery plan has a proof and commands, which are ignored.
func TestReleasedFilesOfARecoveryAreRead(t *testing.T) {
	t.Parallel()
	eachRelease(t, func(t *testing.T, r release) {
		if !r.hasSample("undone.tar.gz") {
			return
		}
		s := sample{release: release{t, r.unpack("undone.tar.gz")}}
		plan, statement, err := node.ParseRecoveryPlan(s.file("later.json"))
		s.must(err)
		if plan.Kind == node.PlanLogKey || statement.Incarnation < 2 {
			t.Errorf("got a plan of kind %s for incarnation %d", plan.Kind, statement.Incarnation)
		}
	})
}
