package draft

import (
	"cmp"
	"context"
	"path/filepath"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/caller/backupfile"
	"github.com/keycustodian/keycustodian/internal/caller/escrowfile"
	"github.com/keycustodian/keycustodian/internal/caller/userfile"
	"github.com/keycustodian/keycustodian/internal/cluster/clusterfile"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/operator/internal/engine"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
)

// pickBackup resolves path, which may be a directory, to the backup for a rebuild whose first node is first. Once the
// new cluster exists, it prefers the backup of the plan that the caller has approved, so that a repeated command
// resumes that plan even if newer files have appeared.
func (dr *Drafter) pickBackup(ctx context.Context, path string, first api.Endpoint) (string, error) {
	cluster := cmp.Or(dr.Trust.File, &client.ClusterFile{}).Cluster
	q := backupfile.Query{Cluster: cluster.ID, SkipUnfinished: true}
	if userfile.IsDir(path) && cluster.ID != "" && clusterfile.ContainsMember(cluster.Members, first) {
		status, err := dr.Client.ClusterStatus(ctx)
		if err != nil {
			return "", err
		}
		// Any operator or member can post a plan, which must not steer the caller to an older backup.
		planned, err := dr.plannedSteps(ctx,
			func(p *engine.ReviewedPlan) bool { return p.Approved && isSetupOf(first)(p) })
		if err != nil {
			return "", err
		}
		step := plan.FindTerms[*plan.Import](planned)
		q.Match = func(f backupfile.File) bool {
			if step != nil {
				return f.Hash.String() == step.Backup && f.Time == step.Made.UnixMilli()
			}
			return slices.Index(status.RebuiltFrom, f.Cluster.String()) == 0
		}
	}
	return backupfile.SelectNewest(ctx, dr, path, q)
}

// isSetupOf returns a predicate that matches the set-up plans whose members include first.
func isSetupOf(first api.Endpoint) func(*engine.ReviewedPlan) bool {
	return func(p *engine.ReviewedPlan) bool {
		return p.Doc.Intention == "cluster setup" &&
			clusterfile.ContainsMember(plan.MemberEndpoints(p.Doc.Members), first)
	}
}

// plannedSteps returns the steps of the selected plans that have not been cancelled, those of the newest plan first.
func (dr *Drafter) plannedSteps(ctx context.Context, selects func(*engine.ReviewedPlan) bool) ([]*plan.Step, error) {
	var steps []*plan.Step
	plans, err := dr.ListPlans(ctx)
	for _, p := range plans {
		if p.State != api.PlanCancelled && selects(p) {
			steps = append(steps, p.Steps...)
		}
	}
	return steps, err
}

// pickSetupEscrow calls pickEscrow with the preferences of a set-up. backup is nil unless the set-up is a rebuild.
func (dr *Drafter) pickSetupEscrow(
	ctx context.Context, s Setup, first api.Endpoint, backup *rebuilder,
) (*DKEKSource, error) {
	if backup == nil {
		return dr.pickEscrow(ctx, s.DKEK, isSetupOf(first))
	}
	preferences := escrowfile.PreferencesForBackup(backup.backup)
	if s.EscrowKeys != nil && s.DKEK.Escrow == nil { // the author of a set-up also receives other people's files
		keys, err := s.EscrowKeys(ctx)
		if err != nil {
			return nil, err
		}
		preferences = append(preferences, escrowfile.PreferEncryptedTo(keys))
	}
	return dr.pickEscrow(ctx, s.DKEK, isSetupOf(first), preferences...)
}

// pickChangeEscrow calls pickEscrow for a running cluster, preferring the newest completed escrow of the current DKEK.
func (dr *Drafter) pickChangeEscrow(ctx context.Context, s *DKEKSource, d api.DKEK) (*DKEKSource, error) {
	isUnfinished := func(p *engine.ReviewedPlan) bool { return p.State != api.PlanDone && p.Refusal == nil }
	return dr.pickEscrow(ctx, s, isUnfinished, escrowfile.PreferDKEK(d.KCV), func(f escrowfile.File) bool {
		return d.Escrow != nil && d.Escrow.Ceremony == fsm.CeremonyID(f.Ceremony).String()
	})
}

// pickEscrow returns s with Escrow filled in, if EscrowPath is a directory. The escrow of a selected plan takes
// precedence over the preferences, so that a second operator and a repeated command arrive at the same plan.
// It also converts a given Escrow to the binary form, and sets dr.EscrowDir.
func (dr *Drafter) pickEscrow(
	ctx context.Context, s *DKEKSource, selects func(*engine.ReviewedPlan) bool, preferences ...escrowfile.Preference,
) (*DKEKSource, error) {
	if s != nil && s.Escrow != nil {
		file, err := escrowfile.Parse("the escrow file", s.Escrow)
		if err != nil {
			return nil, session.Invalidf("%w", err)
		}
		s = new(*s)
		s.Escrow = file.Content
	}
	if s == nil || s.EscrowPath == "" {
		return s, nil
	} else if s.Escrow != nil {
		dr.EscrowDir = filepath.Dir(s.EscrowPath)
		return s, nil
	}

	steps, err := dr.plannedSteps(ctx, selects)
	if err != nil {
		return nil, err
	}
	required := []escrowfile.Preference{escrowfile.PreferDKEK(strings.ToUpper(s.KCV)), escrowfile.PreferHolders(s.With)}
	for _, step := range steps {
		if source := plan.StepSource(step); source != nil {
			required = append(required, escrowfile.PreferSharing(source.Sharing))
		}
	}
	file, err := escrowfile.Select(dr.Infof, s.EscrowPath, append(required, preferences...)...)
	picked := *s
	picked.Escrow, picked.EscrowPath, dr.EscrowDir = file.Content, file.Path, s.EscrowPath
	return &picked, err
}
