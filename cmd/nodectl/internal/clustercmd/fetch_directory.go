package clustercmd

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/system/atomicfile"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/cluster/backupdiff"
	"github.com/keycustodian/keycustodian/node/cluster/backuppolicy"
	"github.com/keycustodian/keycustodian/node/operator/backupfile"
	"github.com/keycustodian/keycustodian/node/operator/trust"
)

// backupNameLayout is the time layout of a backup's name after [backupNamePrefix]. The time in the name determines when
// the backup expires. It is from this machine's clock, so that a node cannot expire older backups by sending false
// times.
const backupNameLayout = "20060102T150405.000Z.backup"

// maxUnconfirmedRestores limits how far a backup's incarnation, a number that grows with each recovery or restore, may
// exceed that of the cluster file. For retention, all higher incarnations count as the one at this limit. The last
// backup of each incarnation is retained, so the limit stops a member from filling the disk by inventing incarnations.
const maxUnconfirmedRestores = 3

func backupNamePrefix(trusted client.ClusterFile) string {
	return fmt.Sprintf("%.8s-", trusted.Cluster.ID)
}

// A backupDirectory holds fetched backups. It ignores files with other names, so renaming a backup preserves it.
//
// A backup is signed by a single member, which may be malicious. The directory therefore tracks each signer's newest
// backup separately. Backups are compared by log position, that is, by incarnation and then by Raft index.
//
// In all methods, trusted is the cluster file against which backups are verified: this machine's own record of the
// cluster's ID, incarnation, members and, optionally, operators.
type backupDirectory struct {
	path      string
	retention backuppolicy.Retention
	log       *slog.Logger

	// The results of the last scan.
	verifyCache    map[fileVersion]*storedBackup // nil for a file that failed verification
	history        []backuppolicy.File           // the verified backups, in the order in which they were fetched
	newest         *storedBackup                 // the last of history, or nil
	newestBySigner map[string]*storedBackup      // the backup with the highest log position, by signerOf

	keyCheck keyCheck
	pruner   backupdiff.Pruner
}

// fileVersion identifies a file's content well enough to avoid verifying it at every poll.
type fileVersion struct {
	name           string
	size, modified int64
}

// storedBackup describes a verified file.
type storedBackup struct {
	file       backuppolicy.File   // only the name and the time; see retentionFile
	statement  fsm.BackupStatement // the signed header, which includes the log position
	signer     string              // the fingerprint of the signer's node key
	digest     dkek.Hash           // a hash of the state, from which a node can detect that the backup is outdated
	operators  fsm.OperatorSet     // the operators at the time of the backup
	rebuilding bool                // whether the backup was made during an unfinished rebuild
}

// signerOf returns the fingerprint of the node key that signed a verified backup.
func signerOf(b *fsm.BackupSummary) string {
	member, _ := b.State.Member(b.Node)
	return fsm.FingerprintOf(member.Public).String()
}

// latestOperators returns the last of a backup's chain of operator sets, in which each set has signed the next.
func latestOperators(b *fsm.BackupSummary) fsm.OperatorSet { return b.Sets[len(b.Sets)-1] }

// scanAndPrune verifies the trusted cluster's new and modified files, and deletes unfinished ones. It also deletes
// expired ones, except for those with key versions that are missing from the newest.
func (d *backupDirectory) scanAndPrune(ctx context.Context, trusted client.ClusterFile) error {
	entries, err := os.ReadDir(d.path)
	if err != nil {
		return err
	}

	var verified []*storedBackup
	checked := map[fileVersion]*storedBackup{}
	for _, entry := range entries {
		name := entry.Name()
		if strings.HasPrefix(name, "."+backupNamePrefix(trusted)) && strings.HasSuffix(name, ".new") {
			d.remove(name) // the temporary file of a process that was killed during a download
		}
		rest, hasPrefix := strings.CutPrefix(name, backupNamePrefix(trusted))
		fetched, err := time.Parse(backupNameLayout, rest)
		if !hasPrefix || err != nil || !entry.Type().IsRegular() {
			continue
		}
		info, err := entry.Info()
		if err != nil {
			return err
		}
		version := fileVersion{name, info.Size(), info.ModTime().UnixNano()}
		stored, cached := d.verifyCache[version]
		if !cached {
			stored = d.load(ctx, name, fetched, trusted)
		}
		checked[version] = stored
		if stored != nil {
			verified = append(verified, stored)
		}
	}
	if ctx.Err() != nil { // the cancellation may have caused valid files to fail verification
		return ctx.Err()
	}

	d.verifyCache = checked
	d.rebuildHistory(verified, trusted)
	for _, file := range d.pruner.Deletable(ctx, d.path, d.history, d.retention) {
		d.remove(file.Name)
	}
	return nil
}

// rebuildHistory sets d.history, d.newest and d.newestBySigner. verified must be sorted by the time in the file names.
func (d *backupDirectory) rebuildHistory(verified []*storedBackup, trusted client.ClusterFile) {
	// Files with a future time were fetched before the clock was set back, so they move to the front.
	if i := slices.IndexFunc(verified, func(b *storedBackup) bool { return b.file.Time.After(time.Now()) }); i >= 0 {
		verified = slices.Concat(verified[i:], verified[:i])
	}
	d.history, d.newest = nil, nil
	d.newestBySigner = map[string]*storedBackup{}
	for _, stored := range verified {
		d.history = append(d.history, stored.retentionFile(trusted))
		d.newest = stored
		old := d.newestBySigner[stored.signer]
		if old == nil || backupfile.ComparePositions(stored.statement, old.statement) >= 0 {
			d.newestBySigner[stored.signer] = stored
		}
	}
}

// errOlderState means that a member has sent a backup that precedes one of its own, as it does after a rollback.
var errOlderState = errors.New("the backup has an older state")

// nonMembers is the [backuppolicy.File.Member] that all signers outside the cluster file share.
const nonMembers = "non-members"

// retentionFile describes b to the retention, which preserves each member's last backup of an incarnation. Forged
// backups from one member therefore cannot displace the genuine ones.
//
// A member could also fill the disk by signing with ever new keys. A signer that is not in the cluster file therefore
// counts as a member only in a superseded incarnation, of which [directory.verifyAndStore] accepts no more backups.
func (b *storedBackup) retentionFile(trusted client.ClusterFile) backuppolicy.File {
	file, current := b.file, trusted.Cluster.Incarnation
	file.Incarnation, file.Index = min(b.statement.Incarnation, current+maxUnconfirmedRestores), b.statement.Index
	isSigner := func(m api.Endpoint) bool { return m.Fingerprint == b.signer }
	if file.Incarnation < current || slices.ContainsFunc(trusted.Cluster.Members, isSigner) {
		file.Member = b.signer
	} else if file.Incarnation > current { // for example, a recovery that the operators have abandoned
		file.Member = nonMembers
	}
	return file
}

// remove deletes a file. It only logs a failure, because a file that cannot be deleted must not stop new backups.
func (d *backupDirectory) remove(name string) {
	if err := os.Remove(filepath.Join(d.path, name)); err != nil {
		d.log.Warn("cannot delete an old file, will retry at the next poll", "error", err)
	}
}

// load verifies a stored file, and returns nil if that fails. The member that signed it may since have left.
func (d *backupDirectory) load(
	ctx context.Context, name string, at time.Time, trusted client.ClusterFile,
) *storedBackup {
	b, _, err := verifyBackupFile(ctx, filepath.Join(d.path, name), trusted)
	if err != nil {
		d.log.Warn("ignoring a file that failed verification: it stays on disk, but does not count as a backup",
			"file", name, "error", err)
		return nil
	}
	return &storedBackup{
		file: backuppolicy.File{Name: name, Time: at}, statement: b.BackupStatement, signer: signerOf(b),
		digest: b.State.BackupDigest(), operators: latestOperators(b), rebuilding: b.State.Rebuilding(),
	}
}

// verifyBackupFile checks that a file is an intact backup which does not contradict the cluster file.
func verifyBackupFile(
	ctx context.Context, path string, trusted client.ClusterFile,
) (*fsm.BackupSummary, backupfile.OriginChecks, error) {
	noProgress := func(string) (done func()) { return func() {} }
	b, err := backupfile.Verify(ctx, noProgress, "the backup", path)
	if err != nil {
		return nil, backupfile.OriginChecks{}, err
	}
	checks, err := backupfile.CheckOrigin(b, &trusted)
	return b, checks, err
}

// isSupersededByRestore reports whether download is from a later incarnation than b, which the cluster file confirms.
// Such a restore may have missed a change of the operators. Refusing its backups would leave every new key without an
// off-site copy.
//
// The download's chain of operators must end in the set of the cluster file. A member could otherwise use any restore
// to store a shorter chain, or a fork that removed operators have signed, which would block the genuine backups.
func (b *storedBackup) isSupersededByRestore(download *fsm.BackupSummary, trusted client.ClusterFile) bool {
	current := trusted.Cluster.Incarnation
	if b.statement.Incarnation >= current || download.Incarnation != current || trusted.Operators == nil {
		return false
	}
	pinned, err := trust.OperatorSetFromWire(trusted.Cluster.ID, *trusted.Operators)
	return err == nil && latestOperators(download).Ref() == pinned.Ref()
}

// staleNodeAdvice ends the error for a download that would roll back the state or the operators.
const staleNodeAdvice = "; if this persists, ask an operator to check the nodes with nodectl cluster status"

// verifyAndStore stores a download durably, if a trusted member signed it and it does not precede that member's
// newest backup. It also writes a cluster file to the directory, with which a restore can verify the backup. If the
// disk fails, the error wraps an [fs.PathError].
func (d *backupDirectory) verifyAndStore(
	ctx context.Context, body io.Reader, trusted client.ClusterFile,
) (*fsm.BackupSummary, error) {
	if err := d.checkMarker(); err != nil {
		return nil, err
	}
	prefix := filepath.Join(d.path, backupNamePrefix(trusted))
	path := prefix + time.Now().UTC().Format(backupNameLayout)
	temp, err := atomicfile.Create(path, atomicfile.Options{Mode: 0o600})
	if err != nil {
		return nil, err
	}
	defer temp.Discard()
	if _, err := io.Copy(temp, body); err != nil {
		return nil, err
	}
	if err := temp.Finish(); err != nil {
		return nil, err
	}

	// Reject a download that has an unknown signer, or that would roll back the state or the operators.
	b, checks, err := verifyBackupFile(ctx, temp.Name(), trusted)
	switch {
	case err != nil:
		return nil, err
	case checks.UnknownSigner:
		return nil, errors.New("the backup is not signed by a member in the cluster file; " +
			"if the members have changed, get a current cluster file from an operator")
	case checks.Older || b.Incarnation < trusted.Cluster.Incarnation:
		// The backup predates a change of operators (checks.Older), or a recovery or restore.
		return nil, errors.New("the backup is out of date: it predates a change of operators, recovery or restore " +
			"that the cluster file records" + staleNodeAdvice)
	case d.newest != nil && !b.HasSet(d.newest.operators) && d.newest.isSupersededByRestore(b, trusted):
		d.log.Warn("a restore has undone a change of the operators or the policy, so removed operators may be back: "+
			"ask an operator to restore again with the stored backup, or to repeat the change",
			"file", d.newest.file.Name)
	case d.newest != nil && !b.HasSet(d.newest.operators):
		return nil, fmt.Errorf("the backup may be out of date or forged: its operator history does not include "+
			"the operators of the stored backup %s; after a restore, get a current cluster file from an operator%s",
			d.newest.file.Name, staleNodeAdvice)
	}
	for signer, stored := range d.newestBySigner {
		if backupfile.ComparePositions(b.BackupStatement, stored.statement) >= 0 {
			continue
		}
		if signer == signerOf(b) {
			return nil, fmt.Errorf("%w than %s, which the same member signed%s",
				errOlderState, stored.file.Name, staleNodeAdvice)
		}
		// The download precedes a backup that another member signed, and either member may be malicious. Store it
		// anyway, so that one backup with an inflated Raft index cannot block all later backups.
		d.log.Warn("the backups of two members contradict each other: the new one has an older state, but is stored; "+
			"either member may be compromised, so read docs/tasks/backups.md#if-the-fetcher-logs-a-warning before you restore them",
			"file", path, "older_than", stored.file.Name)
	}

	if err := temp.Commit(); err != nil {
		return nil, err
	}
	if err := atomicfile.SyncDir(d.path); err != nil {
		return nil, err
	}
	d.log.Info("backup stored", "file", path, "index", b.Index, "keys", b.State.Count(fsm.TableKeys))
	return b, writeClusterFile(prefix+"cluster.json", trusted, latestOperators(b))
}

// writeClusterFile writes trusted to path with the given operators, unless the file already has a later set. A backup
// with an earlier set may be forged, so a restore with this file must still find the signed changes that follow it.
func writeClusterFile(path string, trusted client.ClusterFile, operators fsm.OperatorSet) error {
	trusted.Operators = new(trust.OperatorSetToWire(operators))
	stored, err := client.ReadClusterFile(path) // a missing or damaged file is replaced
	if err == nil && stored.Operators != nil && stored.Operators.Number > operators.Number {
		trusted.Operators = stored.Operators
	}
	return trusted.Write(path)
}
