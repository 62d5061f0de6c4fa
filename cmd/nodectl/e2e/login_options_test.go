package e2e

import (
	"os/exec"
	"path/filepath"
	"regexp"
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

func TestWarningsAboutLogins(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	scripts(t, proctest.StartDev(t, realBinary(t), filepath.Join(t.TempDir(), "d")), "testdata/login_warnings")
}

func TestApplyRevivesNoRemovedToken(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	scripts(t, proctest.StartDev(t, realBinary(t), filepath.Join(t.TempDir(), "d")), "testdata/revival")
}

func TestAccessRefusalsNameTheNextStep(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	scripts(t, proctest.StartDev(t, realBinary(t), filepath.Join(t.TempDir(), "d")), "testdata/access_hints")
}

// A release that cannot show a login's patterns signs neither the plan nor its ceremony.
func TestReleasedApproverSignsNoClaimPattern(t *testing.T) {
	testtier.Programs(t, "git")
	t.Parallel()
	releasetest.Each(t, func(t *testing.T, r releasetest.Release) {
		if !r.Has(t, "fsm/client_auth.go") || r.Has(t, "fsm/login_patterns.go", "fsm/client_login_patterns.go") {
			return
		}
		old := r.Nodectl(t)
		p := withDualControl(proctest.StartCluster(t, 1))
		file := writeInput(p.Cluster, "ci.yaml", []byte(`clients: {ci: {prefixes: [t/], verbs: all, login: {
  issuer: i, audience: a, claims: {a: b}, claim-patterns: {sub: ["repo:acme*"]}, jwks-url: "https://127.0.0.1:1"}}}
version: 1`))
		author := p.start("--key", p.Path("bob.pem"), "apply", file, "--yes")
		plan := p.awaitPlan()
		open, err := p.Client().CeremonyList(t.Context(), api.CeremonyListQuery{Open: true})
		if err != nil || len(open.Ceremonies) != 1 {
			t.Fatal(open, err)
		}
		for noun, id := range map[string]string{"plan": plan, "ceremony": open.Ceremonies[0].ID} {
			c := exec.CommandContext(t.Context(), old, noun, "approve", id, "--yes")
			c.Env = []string{"HOME=" + t.TempDir(), "NODECTL_CLUSTER=" + p.Path("cluster.json"),
				"NODECTL_KEY=" + p.Path("alice.pem"), "NODECTL_ADDR=" + p.Addresses}
			said, err := c.CombinedOutput()
			if t.Logf("%s", said); err == nil || !regexp.MustCompile("unknown (field|format)").Match(said) {
				t.Errorf("%s approve: %v", noun, err)
			}
		}
		p.start("ceremony", "approve", open.Ceremonies[0].ID, "--yes")(0, "repo:acmeOTHER")
		author(0, "repo:acmeOTHER")
	})
}
