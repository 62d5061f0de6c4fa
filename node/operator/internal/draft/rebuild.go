package draft

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/dkek/escrow"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/caller/backupfile"
	"github.com/keycustodian/keycustodian/internal/caller/describe"
	"github.com/keycustodian/keycustodian/internal/caller/retry"
	"github.com/keycustodian/keycustodian/internal/cluster/apiform"
	"github.com/keycustodian/keycustodian/internal/cluster/clusterfile"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/internal/cluster/plandoc"
	"github.com/keycustodian/keycustodian/internal/cluster/safety"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/operator/internal/engine"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
)

// A Rebuild specifies the backup from which a set-up recreates a lost cluster. The fields are documented in package
// operator.
type Rebuild struct {
	Backup                      string // a file, or a directory of backups
	WithoutKeys, WithoutClients []string
	AcceptLoss                  bool     // omit the keys that cannot be restored
	Readmit                     []string // the people who may have a key of a removed operator
	AcceptUnsigned              bool     // accept a backup that was extracted from a snapshot
}

// A rebuilder converts a backup into plan steps. The member that signed the backup could have forged any of it.
// Each client and rule therefore becomes a step that the operators review, and the backup alone never determines the
// operators or the escrow holders.
//
// A rebuild is a set-up with additional steps. Init starts the new cluster, the other nodes join, and Create imports
// the DKEK. The clients and rules follow. Import then restores the keys, and Resume sets the final policy.
type rebuilder struct {
	Rebuild
	backup     *fsm.BackupSummary
	oldCluster *fsm.Cluster       // the lost cluster, as recorded in the backup
	local      engine.LocalBackup // what the engine needs to review and import the backup

	formerFile *client.ClusterFile // the caller's cluster file for the lost cluster, or nil

	omittedVersions map[string][]uint64 // the live versions that are left out, by key; set by scanKeys
}

// warn adds a warning to the plan's review.
func (r *rebuilder) warn(format string, args ...any) {
	r.local.Warnings = append(r.local.Warnings, fmt.Sprintf(format, args...))
}

// openBackup verifies the integrity of a backup and checks that it is usable for a rebuild. It does not compare the
// backup with a cluster file.
func (dr *Drafter) openBackup(ctx context.Context, q Rebuild) (*rebuilder, error) {
	if info, err := os.Stat(q.Backup); err == nil && !info.Mode().IsRegular() {
		return nil, session.Invalidf("%s is read several times, so it must be a regular file", q.Backup)
	}
	scan := backupfile.Scan
	if q.AcceptUnsigned {
		scan = backupfile.ScanAllowUnsigned
	}
	b, err := scan(ctx, dr.StartProgress, q.Backup, func(*fsm.Key) {}, func(*fsm.Version) {})
	if err != nil {
		return nil, err
	} else if b.State.Rebuilding() {
		return nil, hints.Wrap("use a newer backup, or the one from which that rebuild started",
			fmt.Errorf("%s was made during a rebuild, and may be missing keys, clients and rules", q.Backup))
	} else if _, ok := b.State.ProvenSharing(); !ok {
		return nil, hints.Wrap("use a newer backup", fmt.Errorf("%s was made before the cluster had a DKEK", q.Backup))
	}
	r := &rebuilder{Rebuild: q, backup: b}
	r.oldCluster, _ = b.State.Cluster() // every verified backup has one
	r.local.Path, r.local.Options.Hash, r.local.Options.AcceptUnsigned = q.Backup, b.Hash, b.Unsigned()
	return r, nil
}

// beginRebuild opens the backup in s.From and verifies it against the caller's cluster file for the lost cluster, if
// there is one. first is the first node of the new cluster. The result is nil if s is not a rebuild.
//
// On the first run, the active cluster file (dr.Trust.File) still describes the lost cluster. beginRebuild then removes
// that file from the session, so that its members and operators are no longer trusted. The plan later renames the file
// to [clusterfile.FormerPath], where a repeated command finds it.
func (dr *Drafter) beginRebuild(ctx context.Context, s Setup, first api.Endpoint) (*rebuilder, error) {
	if s.From == nil {
		return nil, nil
	}
	from := *s.From
	var err error
	if from.Backup, err = dr.pickBackup(ctx, from.Backup, first); err != nil {
		return nil, err
	}
	r, err := dr.openBackup(ctx, from)
	if err != nil {
		return nil, err
	} else if s.DKEK == nil {
		return nil, session.Invalidf("a rebuild requires the DKEK: pass --escrow FILE, or --at NODE for share files")
	} else if r.backup.Unsigned() && s.inheritsPeople() {
		return nil, session.Invalidf("an unsigned backup cannot confirm the escrow keys: pass everybody's .person file")
	}

	lostID := r.backup.Cluster.String()
	formerFile, _ := client.ReadClusterFile(clusterfile.FormerPath(dr.Trust.Path, lostID)) // if nil, the review warns
	active := dr.Trust.File
	if active != nil && active.Cluster.ID != "" && !clusterfile.ContainsMember(active.Cluster.Members, first) {
		// The active file describes a cluster other than the new one, normally the lost cluster. But if the lost
		// cluster's file was already renamed and the IDs differ, it is left over from an earlier attempt to rebuild.
		if formerFile != nil && active.Cluster.ID != lostID {
			return nil, hints.Wrap("to abandon that cluster and start again, move "+dr.Trust.Path+" away",
				fmt.Errorf("your cluster file is from a previous rebuild, and does not list node %s", first.Name))
		}
		formerFile = active
	}
	checks, err := backupfile.CheckOrigin(r.backup, formerFile)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", r.Backup, err)
	} else if err := checks.Err(); err != nil {
		return nil, hints.Wrap("use a newer backup; to use this one unverified, pass a new cluster file to --cluster",
			fmt.Errorf("%s: %w", r.Backup, err))
	}

	r.formerFile = formerFile
	r.warnOfOrigin(checks, formerFile)
	if formerFile != nil && formerFile == dr.Trust.File {
		if dr.AnyMemberResponds(ctx) {
			r.warn("a node of the former cluster is still running, and this plan does not stop it; " +
				"to repair that cluster instead, see docs/repair/repair.md")
		}
		dr.Trust.File, dr.ReplacedClusterID = nil, lostID
	}
	return r, nil
}

// warnOfOrigin warns if formerFile, which may be nil, cannot confirm the backup.
func (r *rebuilder) warnOfOrigin(checks backupfile.OriginChecks, formerFile *client.ClusterFile) {
	if r.backup.Unsigned() {
		if formerFile == nil || formerFile.Operators == nil {
			r.warn("cannot verify who approved the backup's rules: you have no cluster file that lists its operators" +
				"; check each rule before you approve")
		}
	} else if formerFile == nil || checks.UnknownSigner {
		r.warn("cannot verify who signed the backup, because you have no cluster file that lists that member: " +
			"check each client and rule, and that no rule is missing")
	}
}

// kcv returns the check value of the DKEK that can unwrap all keys in the backup, or "" if r is nil.
func (r *rebuilder) kcv() string {
	if r == nil {
		return ""
	}
	return backupfile.RequiredKCV(r.backup)
}

// addRebuild appends the steps that restore the backup to d, which must start with Init and end with Create. It also
// adapts those two steps and s.EscrowThreshold to the settings of the lost cluster.
func (dr *Drafter) addRebuild(ctx context.Context, r *rebuilder, s *Setup, d *engine.Draft) error {
	initStep, create := d.Steps[0].(*plan.Init), d.Steps[len(d.Steps)-1].(*plan.Create)
	set := plan.OperatorsWithoutClusterID(*dr.Trust.File.Operators)
	if err := r.checkRemovedKeys(s, set); err != nil {
		return err
	}
	if differences := operatorDifferences(r.oldCluster.Operators, set); differences != nil {
		r.warn("the operators differ from the backup's: %s; approve only if that is intended",
			strings.Join(differences, "; "))
	}

	// Determine what is restored: the keys, the records of what was removed or exposed, the clients and the rules.
	devices, err := dr.queryNewDevices(ctx, r, d.Members)
	if err != nil {
		return err
	}
	keys, err := r.scanKeys(ctx, dr.StartProgress, create.From.KCV, s.DKEK.Escrow, devices)
	if err != nil {
		return err
	}
	if err := r.addRecords(keys, create.From.KCV, s.DKEK.Escrow); err != nil {
		return err
	}
	changes, err := r.draftClientsAndRules(set)
	if err != nil {
		return err
	}

	// Carry over the lost cluster's name, policy and thresholds.
	policy := r.adaptPolicy(s, len(d.Members))
	initStep.Name, initStep.RebuiltFrom = cmp.Or(s.Name, r.oldCluster.Name), r.formerIDs()
	// Until the Resume step, an interim policy allows every key type in the backup and requires only one copy.
	interim := policy
	interim.Copies, interim.Legacy = 1, keys.legacyTypes()
	initStep.Policy = new(apiform.Policy(interim))
	initStep.DualControl, create.DualControl = policy.DualControl, policy.DualControl
	proven, _ := r.backup.State.ProvenSharing()
	create.Threshold = max(r.chooseThreshold("nodes", proven.Plan, s.Threshold, len(d.Members)), policy.Threshold)
	if file, err := escrow.Parse(s.DKEK.Escrow); err == nil && !s.NoEscrow {
		s.EscrowThreshold = r.chooseThreshold("people", file.Sharing.Plan, s.EscrowThreshold, len(s.Escrow))
	}

	// Attach the data for the review, and append the steps.
	kcv, _ := dkek.ParseKCV(create.From.KCV)          // scanKeys has checked it
	stored, imported := keys.importedClasses(devices) // key versions by format, before and after the import
	status := safety.StatusFromBackup(r.backup, kcv, stored)
	r.local.Summary, r.local.Status, r.local.Imported = r.backup, status, imported
	report := dr.findMissing(ctx, r, set, kcv, dr.EscrowDir)
	r.local.Warnings, r.local.Commands = append(report.Texts(), r.local.Warnings...), report.Commands()
	d.Backup, r.local.Escrow = &r.local, s.DKEK.Escrow
	resume := &plan.Resume{Policy: apiform.Policy(policy)}
	if r.oldCluster.Policy.RequireAudit {
		resume.Policy.RequireAudit = s.RequireAudit // false is explicit, so that the review warns of it
	}
	d.Steps = slices.Concat(d.Steps, changes, []plan.Terms{keys.importStep, resume})
	return nil
}

// isSuperseded reports whether the policy was changed outside p, the plan of an unfinished rebuild, for example to turn
// required auditing off. None of p's remaining ceremonies can then be signed.
//
// A policy change increments the number of the operator set, which p recorded when it was drafted. The number alone
// does not reveal an outside change, because p's own Resume step increments it too. But Resume also completes the
// rebuild, so a higher number in a cluster that is still rebuilding must have another cause.
func (dr *Drafter) isSuperseded(ctx context.Context, p *engine.ReviewedPlan) bool {
	if plan.FindTerms[*plan.Resume](p.Steps) == nil || dr.Trust.File.Operators.Number <= p.OperatorSets[0].Number {
		return false
	}
	policy, err := retry.FetchConfirmedPolicy(ctx, dr.Client)
	return err == nil && describe.IsRebuilding(policy)
}

// checkRebuildOmissions handles a command that is repeated after the rebuild has completed, so that p has no Import
// step. It then returns an error if q omits keys or clients, and otherwise warns that the backup is not used.
func (dr *Drafter) checkRebuildOmissions(q *Rebuild, p *engine.ReviewedPlan) error {
	if q == nil || plan.FindTerms[*plan.Import](p.Steps) != nil {
		return nil
	} else if len(q.WithoutKeys)+len(q.WithoutClients) > 0 {
		return hints.Wrap("use nodectl client remove or nodectl key disable instead. To create the escrow and backup, "+
			"repeat this command without --without-key and --without-client",
			errors.New("the rebuild has already finished, so keys and clients can no longer be left out"))
	}
	dr.Warnf("the rebuild has already finished, so this plan imports nothing from %s; "+
		"to add keys from it, run nodectl key import-backup", q.Backup)
	return nil
}

// queryNewDevices returns the capabilities of the new nodes' devices. It returns an error if the nodes already form
// a cluster that is not a rebuild of the lost one.
func (dr *Drafter) queryNewDevices(
	ctx context.Context, r *rebuilder, members []plandoc.Member,
) (devices []api.Device, _ error) {
	if dr.Trust.File.Cluster.ID != "" {
		switch st, err := dr.Client.ClusterStatus(ctx); {
		case err != nil:
			return nil, err
		case slices.Index(st.RebuiltFrom, r.backup.Cluster.String()) != 0: // the direct predecessor is listed first
			return nil, hints.Wrap("rebuild on nodes that have not joined a cluster, "+
				"or add the keys to this cluster with nodectl key import-backup",
				fmt.Errorf("node %s already belongs to a cluster that was not rebuilt from a backup of cluster %s",
					members[0].Name, r.backup.Cluster))
		case st.DKEK.KCV != "": // once the DKEK exists, only a majority of the nodes needs to be reachable
			return st.Devices, nil
		}
	}
	// There is no cluster with a DKEK yet, so every node must respond.
	for _, m := range members {
		state, err := dr.QuerySetupState(ctx, m.Endpoint, nil)
		if err != nil {
			return nil, err
		}
		devices = append(devices,
			api.Device{Name: m.Name, Kind: m.DeviceKind, Types: state.Types, BlobKinds: state.BlobKinds})
	}
	return devices, nil
}

// adaptPolicy returns the backup's policy, relaxed with a warning where s or the number of nodes requires it.
func (r *rebuilder) adaptPolicy(s *Setup, nodes int) fsm.Policy {
	policy := r.oldCluster.Policy
	policy.Rebuilding = false
	policy.RequireAudit = false // set separately, by addRebuild and withRequiredAudit
	if policy.Copies > nodes {
		r.warn("the policy required %d copies of each key, and will require only %d, "+
			"because the new cluster has too few nodes", policy.Copies, nodes)
		policy.Copies = nodes
	}
	if limit := cmp.Or(s.Threshold, nodes); policy.Threshold > limit {
		r.warn("the policy required a threshold of at least %d DKEK shares, and will require only %d; "+
			"approve only if you accept this weaker protection",
			policy.Threshold, limit)
		policy.Threshold = limit
	}
	if policy.DualControl && s.NoDualControl {
		r.warn("the former cluster had dual control, and this one will not: " +
			"a single operator will be able to make changes that needed approval")
		policy.DualControl = false
	}
	return policy
}

// chooseThreshold returns given if it is non-zero, and otherwise a majority of holders. That default is raised to the
// former threshold unless there are now fewer holders. If the result is below the former threshold, it adds a warning,
// in which who is the word for the holders.
func (r *rebuilder) chooseThreshold(who string, former dkek.Plan, given, holders int) int {
	threshold := cmp.Or(given, holders/2+1)
	if given == 0 && holders >= len(former.Holders) {
		threshold = max(threshold, former.Threshold)
	}
	if threshold < former.Threshold {
		r.warn("reconstructing the DKEK required %d %s, and will require only %d; "+
			"approve only if you accept this weaker protection", former.Threshold, who, threshold)
	}
	return threshold
}

// formerIDs returns the IDs of the previous clusters whose client tokens remain valid, newest first.
func (r *rebuilder) formerIDs() []string {
	ids := []string{r.backup.Cluster.String()}
	for _, id := range r.oldCluster.RebuiltFrom {
		ids = append(ids, id.String())
	}
	if len(ids) > fsm.MaxRebuiltFrom {
		r.warn("client tokens that were created more than %d rebuilds ago will not work: "+
			"give those clients new tokens after the rebuild", fsm.MaxRebuiltFrom)
	}
	return ids[:min(len(ids), fsm.MaxRebuiltFrom)]
}
