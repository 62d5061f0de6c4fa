package e2e

import (
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/caller/trust"
	"github.com/keycustodian/keycustodian/internal/cluster/clusterfile"
	"github.com/keycustodian/keycustodian/internal/dev/testtier"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/client"
)

// A release's recovery has undone the addition of a third operator. The node still proves that to a cluster file which
// pins all three, and still knows which backup each of the two fetchers has stored.
func TestReleasedNodeProvesItsRecovery(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	eachSample(t, "undone.tar.gz", func(s sample) {
		s.startPlanned(0)
		file, err := client.ReadClusterFile(s.path("bob.json"))
		s.must(err)
		if pinned := len(file.Operators.Operators); pinned != 3 {
			s.t.Fatalf("bob's cluster file pins %d operators, want 3", pinned)
		}
		bob := s.operator("bob.json", "bob.pem").Client()
		store := trust.Store{
			Client: bob, File: file, Path: s.path("bob.json"),
			Infof: s.t.Logf, Notef: s.t.Logf, Busy: func(string) func() { return func() {} },
		}
		if set, err := store.FollowRecovery(s.t.Context()); err != nil || len(set.Operators) != 2 {
			s.t.Errorf("got %d operators and error %v, want 2 operators", len(set.Operators), err)
		}

		// The newest backup is that of the second fetcher, so only the first fetcher's own record has its backup.
		status, _, err := bob.Status(s.t.Context())
		s.must(err)
		if got := status.Offsite; got == nil || got.StoredBy != "first" || len(got.Fetchers) != 2 {
			s.t.Errorf("the off-site backup is %+v, want that of the first of two fetchers", got)
		}
	})
}

// A release's recovery plan has a proof, later changes and commands. The copy of a cluster file that the release has
// retained is found, and pins the operators from before the recovery.
func TestReleasedFilesOfARecoveryAreRead(t *testing.T) {
	t.Parallel()
	eachRelease(t, func(t *testing.T, r release) {
		if !r.hasSample("undone.tar.gz") {
			return
		}
		s := sample{release: release{t, r.unpack("undone.tar.gz")}}
		plan, statement, err := node.ParseRecoveryPlan(s.file("later.json"))
		s.must(err)
		view, err := statement.VerifyCluster(plan.Proof)
		s.must(err)
		if cluster, _ := view.Cluster(); len(cluster.Operators.Operators) != 3 {
			t.Errorf("the proof shows %d operators, want 3", len(cluster.Operators.Operators))
		}
		later, err := fsm.ParseSignedChanges(plan.Later)
		s.must(err)
		if len(later.Governs) == 0 || len(plan.Commands) == 0 {
			t.Errorf("the plan has %d later changes and the commands %q, want both", len(later.Governs), plan.Commands)
		}

		current := clusterFile(t, s.folder)
		retained, err := client.ReadClusterFile(clusterfile.LastRetained(s.path("D/cluster.json"), current.Cluster))
		s.must(err)
		if before, now := len(retained.Operators.Operators), len(current.Operators.Operators); before != 3 || now != 2 {
			t.Errorf("the retained file pins %d operators and the current one %d, want 3 and 2", before, now)
		}
	})
}
