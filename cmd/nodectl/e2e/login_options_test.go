package e2e

import (
	"path/filepath"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/internal/dev/releasetest"
	"github.com/keycustodian/keycustodian/internal/dev/testtier"
	"github.com/keycustodian/keycustodian/node/api"
)

func TestLoginOptions(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	scripts(t, proctest.StartDev(t, realBinary(t), filepath.Join(t.TempDir(), "d")), "testdata/login_options")
}

// A release that cannot show a login's patterns signs neither the plan nor its ceremony.
func TestReleasedApproverSignsNoClaimPattern(t *testing.T) {
	testtier.Programs(t, "git")
	t.Parallel()
	releasetest.Each(t, func(t *testing.T, r releasetest.Release) {
		if !r.Has(t, "fsm/client_auth.go") || r.Has(t, "fsm/login_patterns.go") {
			return
		}
		p := withDualControl(proctest.StartCluster(t, 1))
		old := planCluster{&proctest.Cluster{T: t, Dir: p.Dir, Nodes: p.Nodes, Program: r.Nodectl(t)}}
		file := writeInput(p.Cluster, "ci.yaml", []byte(`clients: {ci: {prefixes: [t/], verbs: all, login: {
  issuer: i, audience: a, claims: {a: b}, claim-patterns: {sub: ["repo:acme*"]}, jwks-url: "https://127.0.0.1:1"}}}
version: 1`))
		author := p.start("--key", p.Path("bob.pem"), "apply", file, "--yes")
		plan := p.awaitPlan()
		open, err := p.Client().CeremonyList(t.Context(), api.CeremonyListQuery{Open: true})
		if err != nil || len(open.Ceremonies) != 1 {
			t.Fatal(open, err)
		}
		old.start("plan", "approve", plan, "--yes")(1, "")
		old.start("ceremony", "approve", open.Ceremonies[0].ID, "--yes")(1, "")
		p.start("ceremony", "approve", open.Ceremonies[0].ID, "--yes")(0, "repo:acmeOTHER")
		author(0, "repo:acmeOTHER")
	})
}
