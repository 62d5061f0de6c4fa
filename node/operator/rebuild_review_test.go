package operator_test

import (
	"context"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cluster/safety"
	"github.com/keycustodian/keycustodian/internal/dev/testage"
	"github.com/keycustodian/keycustodian/internal/dev/testtier"
	"github.com/keycustodian/keycustodian/internal/dev/virtualtime"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

// reviewAs returns the plan of the rebuild as one operator sees it in a dry run.
func (s *lostSite) reviewAs(person int) *operator.Plan {
	s.T.Helper()
	setup := s.setup
	setup.NoWait = true
	p, err := s.as(person).PlanSetup(s.T.Context(), setup)
	must(s.T, err)
	return p
}

// equip configures a Transit port and scheduled drills, which take effect when the nodes restart.
func (s *lostSite) equip() {
	certificate := nodetest.StartWith(s.T, 1, nodetest.Options{Blank: true, Transit: true}).Members[0].Config.APICertificate
	for _, m := range s.nodes {
		m.Config.TransitListen, m.Config.APICertificate, m.Config.DrillEvery = m.Host+":8200", certificate, 720*time.Hour
	}
}

// changeOperators makes a change with the approvals of Alice and Bob.
func (s *lostSite) changeOperators(q api.GovernRequest) {
	t, ctx := s.T, s.T.Context()
	opened, err := s.as(0).Govern(ctx, q)
	must(t, err)
	bob := s.as(1)
	review, err := bob.Review(ctx, opened.ID)
	must(t, err)
	_, err = bob.Approve(ctx, review)
	must(t, err)
	virtualtime.Sleep(time.Second)
}

func wantLine(t *testing.T, p *operator.Plan, text string) {
	t.Helper()
	if !slices.ContainsFunc(p.Lines, func(l operator.Line) bool { return strings.Contains(l.Text, text) }) {
		t.Errorf("no line has %q: %v", text, p.Lines)
	}
}

func TestTheBriefReviewOfARebuildShowsAccessAndEachRiskOnce(t *testing.T) {
	testtier.Long(t)
	inLostSite(t, func(t *testing.T, s *lostSite) {
		s.loseNodes()
		p := s.reviewAs(0)
		steps, summary := p.Brief()
		var brief, full string
		for _, line := range slices.Concat(steps, summary) {
			brief += line.Text + "\n"
		}
		for _, step := range p.Steps {
			for _, risk := range append(step.Warnings, step.Final, step.Pauses) {
				if n := strings.Count(brief, risk); risk != "" && n != 1 {
					t.Errorf("%q appears %d times", risk, n)
				}
			}
			wanted := []string{step.Text}
			if step.Kind == "client" || step.Kind == "rule" {
				wanted = append(wanted, step.Details...)
			}
			for _, text := range wanted {
				if !strings.Contains(brief, text) {
					t.Errorf("%q is missing", text)
				}
			}
			if step.Kind != "import" {
				full += regexp.MustCompile(`sharing \w+`).ReplaceAllString(strings.Join(step.Details, "\n"), "") + "\n"
			}
		}
		for _, line := range p.Lines {
			full += line.Text + "\n"
			if line.Label == "WARNING" && !strings.Contains(brief, line.Text) {
				t.Errorf("the warning %q is missing", line.Text)
			}
		}
		// These are fingerprints, escrow keys, IDs and the KCV.
		for _, key := range regexp.MustCompile(`\b([0-9a-f]{32,}|age1\w+|[0-9A-F]{16})\b`).FindAllString(full, -1) {
			if !strings.Contains(brief, key) {
				t.Errorf("%s is missing", key)
			}
		}
		if t.Failed() {
			t.Logf("the brief review:\n%s", brief)
		}
	})
}

func TestTheReviewOfARebuildComparesSettings(t *testing.T) {
	testtier.Long(t)
	inLostSite(t, func(t *testing.T, s *lostSite) {
		s.equip()
		setSinks(t, true, s.nodes...)
		s.setup.From.Backup = s.backUp()
		s.loseNodes()
		s.equip()
		s.addSinks(s.nodes...)
		for _, line := range s.reviewAs(0).Lines {
			// The threshold is 3 of 3, before and after.
			if line.Warning && line.Unverified && !strings.Contains(line.Text, "the loss of 0 nodes") {
				t.Errorf("a rebuild with equal nodes warns: %s", line.Text)
			}
		}

		s.loseNodes()
		check := func(p *operator.Plan) {
			t.Helper()
			for _, text := range []string{
				"audit-required (file) at " + s.nodes[0].Name, "drill-every (30 days)", "transit-listen (any port)",
				"no node reports a Transit port for the clients with a token or login (token)",
			} {
				wantWarningLine(t, p, text)
			}
			wantLine(t, p, "no member reports a required audit sink (in the backup: there is a required audit sink at")
		}
		check(s.reviewAs(0))

		// Bob finds the plan that Alice has posted.
		s.setup.Lifetime = 2 * time.Minute
		s.rebuild(func(ctx context.Context, f *founder) error {
			if f.Name == "bob" {
				p, err := s.as(1).PlanSetup(ctx, s.setup)
				if err != nil {
					return err
				}
				check(p)
			}
			return s.until(dkekStep)(ctx, f)
		})

		virtualtime.Sleep(s.setup.Lifetime)
		resumed := s.reviewAs(0)
		if check(resumed); len(resumed.Steps) > resumeStep {
			t.Errorf("the plan does not resume the rebuild: %v", resumed.Steps)
		}
	})
}

func TestTheReviewOfARebuildShowsWeakerProtectionsAndLostWarnings(t *testing.T) {
	testtier.Long(t)
	inLostSite(t, func(t *testing.T, s *lostSite) {
		s.deleteTogether(api.KeyDeleteRequest{Key: "app/own"})
		s.setup.From.Backup = s.backUp()
		s.loseNodes()
		wantWarningLine(t, s.reviewAs(0), "1 key version will no longer be scheduled for destruction")

		s.setup.Threshold = 2
		wantLine(t, s.reviewAs(0), "no longer warns that the cluster tolerates the loss of 0 nodes")

		s.setup.Nodes = s.setup.Nodes[:2]
		wantLine(t, s.reviewAs(0), "at least 2 working devices (in the backup: each key version has at least 3")
	})
}

func TestABackupHasTheProtectionsOfItsCluster(t *testing.T) {
	testtier.Long(t)
	inLostSite(t, func(t *testing.T, s *lostSite) {
		setSinks(t, true, s.nodes[1])
		s.addAndRemoveCarol()
		backup, err := s.as(0).Backup(t.Context(), filepath.Join(t.TempDir(), "new.backup"))
		must(t, err)
		live, err := s.as(0).Client().ClusterStatus(t.Context())
		must(t, err)
		proven, _ := backup.State.ProvenSharing()
		stored := safety.StatusFromBackup(backup, proven.KCV, live.KeyClasses)
		stored.Quorum = true
		for i, got := range safety.Protections(&stored) {
			if want := live.Protections[i]; got.Text != want.Text || got.State != want.State {
				t.Errorf("the backup has %+v, and the cluster %+v", got, want)
			}
		}
	})
}

func TestARebuildOfASingleNodeReportsItsForgottenWeaknesses(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		weaken := func(m *nodetest.Member) { m.Config.SealWeakness = "it is on the same disk" }
		backup := &fsm.BackupSummary{State: nodetest.StartWith(t, 1, nodetest.Options{Configure: weaken}).Members[0].View()}
		for threshold, want := range map[int][]string{1: {"seal secret"}, 2: {"a single machine has held", "seal secret"}} {
			got := safety.NewProjection(api.Status{DKEK: api.DKEK{Threshold: threshold}}).WarningsLostInRebuild(backup)
			if !slices.EqualFunc(got, want, func(e safety.Effect, text string) bool { return strings.Contains(e.Text, text) }) {
				t.Errorf("threshold %d: got %v, want %q", threshold, got, want)
			}
		}
	})
}

func (s *lostSite) addAndRemoveCarol() {
	carol := s.setup.People[2]
	s.changeOperators(api.GovernRequest{Add: []api.OperatorKey{carol}})
	s.changeOperators(api.GovernRequest{Remove: []string{fsm.FingerprintOf(carol.Public).String()}})
}

func TestAddingARemovedOperatorWarns(t *testing.T) {
	testtier.Long(t)
	inLostSite(t, func(t *testing.T, s *lostSite) {
		s.addAndRemoveCarol()
		opened, err := s.as(0).Govern(t.Context(), api.GovernRequest{Add: s.setup.People[2:]})
		must(t, err)
		review, err := s.as(1).Review(t.Context(), opened.ID)
		must(t, err)
		if got := strings.Join(review.Warnings, "; "); !strings.Contains(got, "key of carol was removed") {
			t.Errorf("the warnings are %q", got)
		}
	})
}

func TestARebuildRefusesTheKeysOfARemovedOperator(t *testing.T) {
	testtier.Long(t)
	inLostSite(t, func(t *testing.T, s *lostSite) {
		s.addAndRemoveCarol()
		s.setup.From.Backup = s.backUp()
		s.loseNodes()
		wantRefusal := func(text string) {
			t.Helper()
			_, err := s.as(0).PlanSetup(t.Context(), s.setup)
			wantText(t, err, "operator carol was removed, and "+text)
		}
		wantRefusal("carol has the same operator key") // as a mere escrow holder

		stolen := s.setup.People[2].Public
		s.setup.People[2].Public = nodetest.NewOperator("carol's new key").Public().Public
		wantRefusal("carol has the same escrow key")

		identity, err := testage.GenerateIdentity()
		must(t, err)
		s.setup.Escrow[2].Recipient = identity.Recipient().String()
		wantWarningLine(t, s.reviewAs(0), "the escrow share of carol still works")
		s.rebuild(s.once)

		// The rebuilt cluster has never had the key, which now returns as an operator with another name.
		s.setup.From.Backup = s.backUp()
		s.loseNodes()
		s.setup.People[2] = api.OperatorKey{Name: "eve", Public: stolen}
		for _, m := range s.nodes {
			_, err := s.Socket(m).SetupPrepare(t.Context(), api.SetupPrepareRequest{Operators: s.setup.People, Approvals: 2})
			must(t, err)
		}
		s.setup.From.Readmit = []string{"bob"}
		wantRefusal("eve has the same operator key")
		s.checkUnchanged()

		s.setup.From.Readmit = []string{"eve"}
		p := s.reviewAs(0)
		wantWarningLine(t, p, "eve has the same operator key: whoever holds that key is trusted again")
		wantWarningLine(t, p, "eve is added; 2 of 3 must approve instead of 2 of 2")
	})
}
