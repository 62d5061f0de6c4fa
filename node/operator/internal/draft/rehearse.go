package draft

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"path/filepath"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/dkek/escrow"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/apiform"
	"github.com/keycustodian/keycustodian/node/cluster/causes"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/operator/backupfile"
	"github.com/keycustodian/keycustodian/node/operator/describe"
	"github.com/keycustodian/keycustodian/node/operator/internal/localfile"
	"github.com/keycustodian/keycustodian/node/operator/internal/review"
	"github.com/keycustodian/keycustodian/node/operator/internal/wire"
)

// A rehearsal compares a backup with one person's escrow file, without a cluster.
type rehearsal struct {
	path   string // of the backup
	backup *fsm.BackupSummary
	file   *escrow.File
	kcv    dkek.KCV // identifies the DKEK of file

	byClass   map[keyClass][]string // the live versions that the DKEK can unwrap, as NAME@VERSION
	otherDKEK []string              // the other live versions, which a backup has only during a rekey
	warnings  warningList
}

// A keyClass holds the properties of a key version that determine which devices can hold it.
type keyClass struct {
	keyType  hsm.KeyType
	blobKind string // the format of the wrapped key
}

// RehearseRestore checks that the caller's escrow file matches the backup at path, and describes what the backup's
// operators could restore. It does not assemble the DKEK.
func (dr *Drafter) RehearseRestore(ctx context.Context, path string, own localfile.EscrowFile) ([]review.Line, error) {
	file, err := own.Verify(ctx)
	if err != nil {
		return nil, err
	}
	r := &rehearsal{path: path, file: file, kcv: file.Sharing.Plan.KCV, byClass: map[keyClass][]string{}}
	if err := r.scanBackup(ctx, dr.StartProgress); err != nil {
		return nil, err
	}
	dr.warnOfNewerBackups(ctx, path, r.backup) // at once, because it may explain why the rehearsal fails
	if err := r.checkDKEK(); err != nil {
		return nil, err
	}
	if r.otherDKEK != nil {
		return nil, hints.Wrap("use the escrow or share files of the other DKEK, or another backup",
			fmt.Errorf("the backup was taken during a rekey, and only the other DKEK can restore %s",
				wire.JoinTruncated(r.otherDKEK)))
	}
	r.warnIfExposed()

	lines := []review.Line{
		{Label: "your share", Text: "good: it passes verification, and is labelled with the DKEK of all these keys"},
		{Label: "shares needed", Text: fmt.Sprintf("any %d of %s, whose files must all show the sharing %v",
			file.Sharing.Plan.Threshold, wire.JoinTruncated(file.Names()), file.SharingHash())},
	}
	for _, text := range r.describeContents() {
		lines = append(lines, review.Line{Label: "restorable", Text: api.OneLine(text)})
	}
	const limits = "the DKEK was not reconstructed, so only a real restore would detect a wrongly generated share " +
		"or a bad wrapped key; other people's escrow files and changes after your last backup were not checked"
	lines = append(lines, review.WarningLines(r.warnings)...)
	return append(lines, review.Line{Label: "not verified", Text: limits}), nil
}

// scanBackup verifies the integrity of the backup, and sorts its live versions into r.byClass and r.otherDKEK.
func (r *rehearsal) scanBackup(ctx context.Context, progress backupfile.ProgressFunc) (err error) {
	byID := map[fsm.KeyID]*fsm.Key{}
	addKey := func(key *fsm.Key) { byID[key.ID] = key }
	addVersion := func(v *fsm.Version) {
		if !v.State.Live() {
			return
		}
		key := cmp.Or(byID[v.Key], &fsm.Key{})
		name, class := fmt.Sprintf("%s@%d", key.Name, v.N), keyClass{key.Type, v.Material.BlobKind}
		if v.BlobUnder(r.kcv) == nil {
			r.otherDKEK = append(r.otherDKEK, name)
		} else {
			r.byClass[class] = append(r.byClass[class], name)
		}
	}
	if r.backup, err = backupfile.Scan(ctx, progress, r.path, addKey, addVersion); err != nil {
		return err
	}
	if r.backup.State.Rebuilding() {
		return hints.Wrap("use a newer backup, or the one from which that rebuild started",
			fmt.Errorf("%s was made during a rebuild, and may be missing keys, clients and rules", r.path))
	}
	if _, ok := r.backup.State.ProvenSharing(); !ok {
		return hints.Wrap("use a newer backup", fmt.Errorf("%s was made before the cluster had a DKEK", r.path))
	}
	return nil
}

// warnOfNewerBackups names the later backups beside path that are of the same cluster as b, or of a successor.
func (dr *Drafter) warnOfNewerBackups(ctx context.Context, path string, b *fsm.BackupSummary) {
	for otherPath, other := range backupfile.NewestCreatedAfter(ctx, dr.StartProgress, filepath.Dir(path), b.Time) {
		switch {
		case other.Cluster == b.Cluster && other.State.BackupDigest() != b.State.BackupDigest():
			dr.Warnf("%s is outdated: %s has later changes", path, otherPath)
		case backupfile.IsRebuiltFrom(other, b.Cluster):
			dr.Warnf("%s is a backup of a new cluster that was restored from this one; "+
				"use that file unless it is from a rehearsal", otherPath)
		}
	}
}

// checkDKEK returns an error if the escrow file contradicts the backup's record of that escrow, or if its DKEK is
// neither the backup's current one nor one that wraps any of its keys.
func (r *rehearsal) checkDKEK() error {
	what := "the escrow file of " + words.Time(time.UnixMilli(r.file.Time)) + " is"
	c, isRecorded := r.backup.State.Ceremony(r.file.Ceremony)
	if isRecorded && c.Outcome == fsm.OutcomeSuccess {
		if causes.EscrowSharingHash(api.Ceremony{Detail: c.Detail}) != r.file.SharingHash().String() {
			return hints.Wrap("use another escrow file",
				fmt.Errorf("%s not from the set of shares that the backup records for that escrow", what))
		}
	} else if isRecorded && c.Outcome != fsm.OutcomeOpen {
		r.warnings.add("%s from an escrow that was not completed, so the other people may not have their files: "+
			"ask them, or use a file from a completed escrow", what)
	}

	if proven, _ := r.backup.State.ProvenSharing(); proven.KCV == r.kcv || len(r.byClass) > 0 {
		return nil
	}
	hint := "the escrow file is outdated: pass the newer one, or its directory, to --escrow"
	if r.file.Sharing.Plan.Cluster != r.backup.Cluster {
		hint = "the escrow file is from another cluster: use the files of the backup's DKEK, or another backup"
	} else if r.file.Time > r.backup.Time {
		hint = "the backup predates the escrow file's DKEK: use a newer backup, or an older escrow file"
	}
	return hints.Wrap(hint, fmt.Errorf("%s for the DKEK %v, but %s requires the DKEK %s",
		what, r.kcv, r.path, backupfile.RequiredKCV(r.backup)))
}

// warnIfExposed warns if a rekey was replacing the escrow's DKEK, or a device that is recorded as lost may contain it.
func (r *rehearsal) warnIfExposed() {
	view := r.backup.State
	proven, _ := view.ProvenSharing()
	isExposed := r.kcv != proven.KCV
	if isExposed && view.RekeyCounts().NotRewrapped == 0 {
		r.warnings.add("the newer DKEK %v can also restore every key: if you have its escrow files, use those", proven.KCV)
	}
	for d := range view.FormerDevices() {
		isExposed = isExposed || (d.Lost != "" && d.Exposure(view).KCV == r.kcv)
	}
	if isExposed {
		r.warnings.add("this DKEK may be exposed, because it was being replaced or is in a lost device: %s",
			hints.For(cause.BackupDKEKExposed))
	}
}

// describeContents describes the keys, clients, rules and policy of the backup.
func (r *rehearsal) describeContents() (texts []string) {
	byTypeAndFormat := func(a, b keyClass) int {
		return cmp.Or(cmp.Compare(a.keyType, b.keyType), cmp.Compare(a.blobKind, b.blobKind))
	}
	for _, class := range slices.SortedFunc(maps.Keys(r.byClass), byTypeAndFormat) {
		names := slices.Sorted(slices.Values(r.byClass[class]))
		texts = append(texts, fmt.Sprintf("%s of type %s, for devices that read the format %s: %s",
			words.Count(len(names), "key version"), class.keyType, class.blobKind, wire.JoinTruncated(names)))
	}

	// Group the clients and the keys with rules by their description.
	view, names := r.backup.State, map[string][]string{}
	for record := range view.NewestRules() {
		if record.RequiresApproval() {
			kind := "the rule " + record.Rule.String() + " for"
			names[kind] = append(names[kind], record.Name)
		}
	}
	for row := range view.Clients() {
		if c := apiform.Client(row); !row.Expired(time.Now().UnixMilli()) {
			kind := fmt.Sprintf("%ss with a %s:", c.Role, cmp.Or(string(c.Auth), "key"))
			names[kind] = append(names[kind], c.Name)
		}
	}
	for _, kind := range slices.Sorted(maps.Keys(names)) {
		slices.Sort(names[kind])
		texts = append(texts, kind+" "+wire.JoinTruncated(names[kind]))
	}
	cluster, _ := view.Cluster() // every verified backup has one
	return append(texts, "the policy: "+describe.Policy(apiform.Policy(cluster.Policy)))
}
