package e2e

import (
	"context"
	"encoding/base64"
	"errors"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator"
)

// In a cluster that a release has rebuilt, a key with capitals in its name decrypts the previous cluster's ciphertext:
// for that cluster's token, for the release's session, and for new sessions of a changed login and one with patterns.
func TestReleasedRebuiltClusterServesItsClients(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	eachSample(t, "rebuilt.tar.gz", func(s sample) {
		s.startPlanned(0)
		tokens := map[string]string{"web.token": s.line("web.token"), "session.token": s.line("session.token")}
		for _, role := range []string{"patterned", "changed"} {
			response := s.transit("auth/jwt/login", "", `{"role": %q, "jwt": %q}`, role, s.line("jwt"))
			_, rest, _ := strings.Cut(response, `"client_token":"`)
			tokens["the login "+role], _, _ = strings.Cut(rest, `"`)
		}
		plaintext := base64.StdEncoding.EncodeToString([]byte("old plaintext\n"))
		for name, token := range tokens {
			response := s.transit("transit/decrypt/ShopData", token, `{"ciphertext": %q}`, s.line("ciphertext"))
			if !strings.Contains(response, plaintext) {
				s.t.Errorf("%s cannot decrypt: %s", name, response)
			}
		}
	})
}

// The file that a release applied before a rebuild, and its export afterwards, both match the rebuilt cluster.
func TestReleasedRebuiltClusterMatchesItsFiles(t *testing.T) {
	testtier.Programs(t, "ip")
	t.Parallel()
	eachRelease(t, func(t *testing.T, r release) {
		if !r.hasSample("rebuilt.tar.gz") || !proctest.InOwnNetwork(t) {
			return
		}
		dir := r.unpack("rebuilt.tar.gz")
		old := r.start(filepath.Join(dir, "D"))
		for _, n := range old.Nodes {
			n.AwaitHealth(func(h api.Health) bool { return h.Quorum })
		}
		for _, file := range []string{"applied.yaml", "export.yaml"} {
			old.Nodectl(nil, "apply", filepath.Join(dir, file), "--diff", "--prune")
		}
	})
}

// The plan with which a release has rebuilt its cluster is listed, but cannot be run again.
func TestReleasedPlanOfARebuildIsListed(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	eachSample(t, "rebuilt.tar.gz", func(s sample) {
		s.startPlanned(0)
		plans, err := s.operator("D/cluster.json", "alice.pem").Plans(s.t.Context())
		s.must(err)
		isImport := func(step operator.PlanStep) bool { return step.Kind == "import" }
		i := slices.IndexFunc(plans, func(p *operator.Plan) bool { return slices.ContainsFunc(p.Steps, isImport) })
		if i < 0 {
			s.t.Fatalf("none of %d plans is a rebuild", len(plans))
		}
		if p := plans[i]; p.State != api.PlanDone || !strings.Contains(operator.Hint(p.Refusal), "cluster restore") {
			s.t.Errorf("the plan is %s, with the refusal %v", p.State, p.Refusal)
		}
	})
}

// Both operators finish a release's interrupted cluster change without a second review.
func TestReleasedClusterChangeIsResumed(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	eachSample(t, "rebuilt.tar.gz", func(s sample) {
		s.startPlanned(0)
		ctx, cancel := context.WithTimeout(s.t.Context(), 5*time.Minute)
		defer cancel()
		alice, bob := s.operator("D/cluster.json", "alice.pem"), s.operator("bob.json", "bob.pem")
		change := operator.ClusterChange{Add: []string{s.line("node-4.code")}, Remove: []string{"node-3"}}
		own, err := alice.PlanClusterChange(ctx, change)
		s.must(err)
		sent, err := bob.ReadPlan(ctx, s.file("change.plan"))
		s.must(err)
		if own.ID != sent.ID || own.Done == 0 || own.Done == len(own.Steps) {
			s.t.Fatalf("want the unfinished plan %s: %+v", sent.ID, own)
		}
		followed := make(chan error)
		go func() { followed <- bob.FollowPlan(ctx, sent, operator.PlanOptions{}) }()
		err = alice.FollowPlan(ctx, own, operator.PlanOptions{Folder: s.path("rebuild")})
		s.must(errors.Join(err, <-followed))

		status, _, err := alice.Client().Status(ctx)
		s.must(err)
		var members []string
		for _, member := range status.Members {
			members = append(members, member.Name)
		}
		slices.Sort(members)
		if !slices.Equal(members, []string{"node-1", "node-2", "node-4"}) || !status.Restore.Possible {
			s.t.Errorf("the members are %v, and a restore is possible: %v", members, status.Restore.Possible)
		}
	})
}
