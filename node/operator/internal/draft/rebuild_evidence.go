package draft

import (
	"context"
	"path/filepath"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/caller/escrowfile"
	"github.com/keycustodian/keycustodian/internal/caller/trust"
	"github.com/keycustodian/keycustodian/internal/cluster/missing"
)

// findMissing returns what a cluster would be missing if it were rebuilt from r's backup with these operators and
// the DKEK kcv. The evidence is the caller's cluster file for the lost cluster, and the backups and escrow files beside
// the backup, the escrow file or the cluster file. escrowDir is "" if the caller has no escrow file on disk.
//
// The result never changes the plan, which must be the same for all operators, whatever files each of them has.
func (dr *Drafter) findMissing(
	ctx context.Context, r *rebuilder, operators fsm.OperatorSet, kcv dkek.KCV, escrowDir string,
) missing.Report {
	dirs := []string{filepath.Dir(r.Backup)}
	if escrowDir != "" {
		dirs = append(dirs, escrowDir)
	}
	if dr.Trust.Path != "" {
		dirs = append(dirs, filepath.Dir(dr.Trust.Path))
	}
	state := missing.StateOfBackup(r.Backup, r.backup)
	state.KCV, state.Rebuild, state.Operators = kcv, true, operators
	state.OmittedVersions = r.omittedVersions
	state.OmitsClient = func(c *fsm.Client) bool {
		_, isOperator := operators.Find(c.Fingerprint)
		return isOperator || slices.Contains(r.WithoutClients, c.Name) || c.Expired(time.Now().UnixMilli())
	}

	defer dr.StartProgress("comparing the backup with your other files")()
	return missing.Find(ctx, state, missing.Evidence{
		BackupDirs:  dirs[:1],
		OtherDirs:   dirs[1:],
		ClusterFile: trust.Evidence(r.formerFile),
		Escrows:     escrowfile.Evidence(r.backup.Cluster.String(), dirs...),
	})
}
