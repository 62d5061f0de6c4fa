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

// An operator can name a directory instead of a backup file or an escrow file. This file selects from such a directory,
// so that all operators, and repeated runs of a command, arrive at the same plan. Escrow files are selected by a list
// of preferences: each in turn narrows the candidates, but is skipped if no candidate satisfies it.

// pickBackup resolves path, which may be a directory, to the backup for a rebuild whose first node is first. Once the
// new cluster exists, it prefers the backup of the plan that the caller has approved, so that a repeated command
// resumes that plan even if newer files have appeared.
func (dr *Drafter) pickBackup(ctx context.Context, path string, first api.Endpoint) (string, error) {
	cluster := cmp.Or(dr.Trust.File, &client.ClusterFile{}).Cluster
	q := backupfile.Query{Cluster: cluster.ID, SkipUnfinished: true}
	// If the caller's cluster file has an ID and lists first, it already describes the new cluster. The backup has the
	// old cluster's ID, so it must be identified by other means.
	if userfile.IsDir(path) && cluster.ID != "" && clusterfile.ContainsMember(cluster.Members, first) {
		status, err := dr.Client.ClusterStatus(ctx)
		if err != nil {
			return "", err
		}
		// Consider only plans that the caller has approved. Any operator or member can post a plan, and could name an
		// older backup in it.
		planned, err := dr.plannedSteps(ctx,
			func(p *engine.ReviewedPlan) bool { return p.Approved && isSetupOf(first)(p) })
		if err != nil {
			return "", err
		}
		step := plan.FindTerms[*plan.Import](planned)
		q.IsExact = step != nil
		q.Match = func(f backupfile.File) bool {
			if step != nil {
				return f.Hash.String() == step.Backup && f.Time == step.Made.UnixMilli()
			}
			// There is no such plan, so match the backups of this cluster's direct predecessor, RebuiltFrom[0].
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

// pickSetupEscrow calls pickEscrow with the preferences of a set-up. rebuild is nil unless the set-up is a rebuild.
func (dr *Drafter) pickSetupEscrow(
	ctx context.Context, s Setup, first api.Endpoint, rebuild *rebuilder,
) (*DKEKSource, error) {
	if rebuild == nil {
		return dr.pickEscrow(ctx, s.DKEK, isSetupOf(first))
	}
	preferences := escrowfile.PreferencesForBackup(rebuild.backup)
	if s.EscrowKeys != nil && s.DKEK.Escrow == nil {
		// Prefer the caller's own file. The author of a set-up also receives the other people's files.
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
	// Refusal is set if a plan cannot be approved or continued.
	isUnfinished := func(p *engine.ReviewedPlan) bool { return p.State != api.PlanDone && p.Refusal == nil }
	return dr.pickEscrow(ctx, s, isUnfinished, escrowfile.PreferDKEK(d.KCV), func(f escrowfile.File) bool {
		return d.Escrow != nil && d.Escrow.Ceremony == fsm.CeremonyID(f.Ceremony).String()
	})
}

// pickEscrow returns s, or a copy whose Escrow field holds the binary content of an escrow file. If s.EscrowPath is
// set, it stores the file's directory in dr.EscrowDir. It stores the content in dr.EscrowContent. s is nil if the
// command imports no DKEK.
//
//   - If s.Escrow is set, the operator has named a file, which may be in the printable text form.
//   - If only s.EscrowPath is set, it is a directory to select from.
//
// The selection first prefers the DKEK and the people that the operator specified (s.KCV and s.With). It then prefers
// the escrow of an existing plan for which selects is true, and applies preferences last.
func (dr *Drafter) pickEscrow(
	ctx context.Context, s *DKEKSource, selects func(*engine.ReviewedPlan) bool, preferences ...escrowfile.Preference,
) (*DKEKSource, error) {
	if s != nil && s.Escrow != nil {
		file, err := escrowfile.Parse("the escrow file", s.Escrow)
		if err != nil {
			return nil, session.Invalidf("%w", err)
		}
		s = new(*s)
		s.Escrow, dr.EscrowContent = file.Content, file.Content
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
	priority := []escrowfile.Preference{escrowfile.PreferDKEK(strings.ToUpper(s.KCV)), escrowfile.PreferHolders(s.With)}
	for _, step := range steps {
		if source := plan.StepSource(step); source != nil {
			priority = append(priority, escrowfile.PreferSharing(source.Sharing))
		}
	}
	file, err := escrowfile.Select(dr.Infof, s.EscrowPath, append(priority, preferences...)...)
	dr.EscrowDir, dr.EscrowContent = s.EscrowPath, file.Content
	picked := *s
	picked.Escrow, picked.EscrowPath = file.Content, file.Path
	return &picked, err
}
