package keybackup

import (
	"bytes"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/keyfile"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/apiform"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

// This file imports a single key. Each key has its own copy of the importer, so im.report covers only that key.
// key and v come from the backup, and v.N is the version number. target and stored are their counterparts as the
// cluster reports them. im.part is the part of the backup that contains the key, and im.backup holds the backup's
// other state, such as its approval rules.
//
// A version is live if it is enabled, disabled or pending deletion, and so still has a blob (a wrapped key). A mark is
// a tag that a program attaches when it disables versions, so that it can later enable just those versions.

// importKey imports those of the given live versions that are missing from the cluster, and then the key's metadata.
// The failure of an individual version is recorded in im.outcome rather than returned.
func (im *importer) importKey(ctx context.Context, key *fsm.Key, versions []*fsm.Version) error {
	if len(versions) == 0 {
		im.addLeftOut(key.Name, wholeKey, "it was destroyed")
		return nil
	}
	if im.status.Keys.Keys == 0 {
		return im.importIntoEmptyCluster(ctx, key, versions)
	}
	target, err := im.lookUpKey(ctx, key.Name)
	if err != nil {
		return err
	}
	return im.importIntoKey(ctx, key, versions, target)
}

// importIntoEmptyCluster implements importKey for a cluster that had no keys before the import, as in a rebuild. It
// saves a request for each key by assuming that the key does not exist.
//
// The assumption can be wrong, because the status may be stale, or a request of an interrupted import may have been
// committed since. That is harmless: the request that creates a key includes the key's usage, and the cluster refuses
// such a request for an existing key. So the key is looked up only if none of its versions could be imported.
func (im *importer) importIntoEmptyCluster(ctx context.Context, key *fsm.Key, versions []*fsm.Version) error {
	before := im.outcome
	importErr := im.importIntoKey(ctx, key, versions, api.Key{})
	if im.report.Imported > 0 || im.aborted {
		return importErr
	}
	target, err := im.lookUpKey(ctx, key.Name)
	if err != nil {
		return err
	}
	if len(target.Versions) == 0 {
		return importErr // the assumption was right
	}
	im.outcome = before // discard the refusals
	return im.importIntoKey(ctx, key, versions, target)
}

// lookUpKey returns the cluster's key with the given name. If there is none, the result has no versions.
func (im *importer) lookUpKey(ctx context.Context, name string) (target api.Key, err error) {
	err = im.call(ctx, api.KeyShow, api.KeyQuery{Key: name}, &target)
	if errors.Is(err, &api.Error{Code: api.CodeNotFound}) {
		return api.Key{}, nil
	}
	return target, err
}

// importIntoKey implements importKey once target, the cluster's key as lookUpKey returns it, is known.
func (im *importer) importIntoKey(ctx context.Context, key *fsm.Key, versions []*fsm.Version, target api.Key) error {
	// If the cluster has a key of this name, it must have a version in common with the backup's key.
	inCluster := func(v *fsm.Version) bool { _, ok := findVersion(target, v); return ok }
	// A rebuilt cluster inherits the records of destroyed versions, even for a key that the rebuild left out.
	// Such versions have no blob, so they are matched by number and creation time.
	isInherited := func(stored api.KeyVersion) bool {
		v, ok := im.part.Version(key.ID, uint64(stored.Number))
		return ok && im.preservesHistory() && !v.State.Live() && stored.CreatedAt.UnixMilli() == v.FirstCreated()
	}
	isSameKey := slices.ContainsFunc(versions, inCluster) || slices.ContainsFunc(target.Versions, isInherited)
	if len(target.Versions) > 0 && !isSameKey {
		return nameConflict(target)
	}
	anyMissing := slices.ContainsFunc(versions, func(v *fsm.Version) bool { return !inCluster(v) })
	if err := im.checkRule(ctx, key.Name, anyMissing); err != nil {
		return err
	}
	if err := im.checkClients(key, target, anyMissing); err != nil {
		return err
	}

	complete := im.importVersions(ctx, key, versions, &target)
	if im.aborted || len(target.Versions) == 0 {
		return nil
	}

	im.noteFewerCopies(key, target)
	if err := im.noteUnknownClients(ctx, key, target); err != nil {
		return err
	}
	if err := im.importAttestations(ctx, key.Name, versions, target); err != nil {
		return err
	}
	// The settings are the certificates and the rotation schedule. They are applied only if no version has failed,
	// because a scheduled rotation could take the number of the missing version.
	//
	// If this run imported no version, the key was already in the cluster, and someone may have removed a setting
	// deliberately.
	apply := complete && im.report.Imported > 0
	return im.importSettings(ctx, key, versions, target, apply)
}

// importVersions imports the selected versions of key, updates *target, and lists the versions that cannot be imported
// in the report. It returns false if an attempt to import a version has failed.
func (im *importer) importVersions(ctx context.Context, key *fsm.Key, selected []*fsm.Version, target *api.Key) bool {
	complete := true
	// Versions are numbered from 1 to key.Next()-1. Each one that is not imported leaves a gap.
	gaps := uint64(len(selected)) != key.Next()-1 ||
		slices.ContainsFunc(selected, func(v *fsm.Version) bool { return im.blobOf(v) == nil })
	outOfSequence := gaps || im.mayHaveReservedNumbers(*target)
	staysDisabled := wasDisabledSince(selected, *target)
	for v := range im.part.Versions(key.ID) {
		switch {
		case !v.State.Live():
			im.addLeftOut(key.Name, v.N, "it was destroyed")
		case !slices.ContainsFunc(selected, func(wanted *fsm.Version) bool { return wanted.N == v.N }):
			// A version that was skipped deliberately is not reported.
		case im.blobOf(v) == nil:
			im.addLeftOut(key.Name, v.N,
				"the backup was taken during a rekey, and has no copy of this version under this cluster's DKEK: "+
					"import it from another backup")
		default:
			if _, isPresent := findVersion(*target, v); staysDisabled && !isPresent && v.State == fsm.Enabled {
				im.addNote(key.Name, v.N, "the key is disabled or deleted in this cluster, so this version is imported "+
					"as disabled: to use it, %s", hints.For(cause.ImportedDisabled))
				v = new(*v)
				v.State = fsm.Disabled
			}
			if err := im.importVersion(ctx, key, v, outOfSequence, target); err != nil {
				im.recordFailure(key.Name, v.N, err)
				if im.aborted {
					return false
				}
				complete = false
			}
		}
	}
	return complete
}

// wasDisabledSince reports whether target has no enabled version, although one that it has is enabled in the backup.
// Whoever disabled or deleted the key would have included its missing versions.
func wasDisabledSince(versions []*fsm.Version, target api.Key) bool {
	isEnabled := func(stored api.KeyVersion) bool { return stored.State == api.VersionEnabled }
	return !slices.ContainsFunc(target.Versions, isEnabled) && slices.ContainsFunc(versions, func(v *fsm.Version) bool {
		_, isPresent := findVersion(target, v)
		return isPresent && v.State == fsm.Enabled
	})
}

// importSettings copies the certificates and the rotation schedule that are missing from target. If apply is false, it
// only notes their absence, because they may have been removed deliberately. A setting that the cluster refuses as
// invalid or inapplicable is also noted, and does not fail the import.
func (im *importer) importSettings(
	ctx context.Context, key *fsm.Key, versions []*fsm.Version, target api.Key, apply bool,
) error {
	applyOrNote := func(version uint64, setting, route string, request any) error {
		if !apply {
			im.addNote(key.Name, version, "the key has a %s in the backup, but none in this cluster: "+
				"if you still need it, set it again", setting)
			return nil
		}
		err := im.call(ctx, route, request, new(api.Key))
		var refused *api.Error
		if errors.As(err, &refused) &&
			slices.Contains([]api.Code{api.CodeBadRequest, api.CodeWrongState, api.CodeNotFound}, refused.Code) {
			im.addNote(key.Name, version, "its %s was not imported: %s", setting, refused.Message)
		} else if err != nil {
			return fmt.Errorf("import the %s of %s: %w", setting, key.Name, err)
		}
		return nil
	}
	for _, v := range versions {
		chain := im.part.Chain(key.ID, v.N)
		if stored, _ := findVersion(target, v); chain == nil || stored.Certificate != nil || stored.Gone() {
			continue
		}
		q := api.KeyCertificateRequest{Key: fmt.Sprintf("%s@%d", key.Name, v.N), Chain: chain}
		if err := applyOrNote(v.N, "certificate", api.KeyCertificateSet, q); err != nil {
			return err
		}
	}
	im.noteRevocations(key)
	if s, ok := im.part.Schedule(key.ID); ok && target.RotateEverySeconds == 0 {
		return applyOrNote(wholeKey, "schedule", api.KeySchedule,
			api.KeyScheduleRequest{Key: key.Name, RotateEverySeconds: s.Every / 1000}) // Every is in milliseconds
	}
	return nil
}

// noteRevocations names the certificates that key has revoked. Only a CRL that the key signs can add them to a cluster.
func (im *importer) noteRevocations(key *fsm.Key) {
	const maxListed = 100
	var serials []string
	for r := range im.part.Revocations(key.ID, "" /* start */) {
		if len(serials) == maxListed {
			serials = append(serials, "and more")
			break
		}
		serials = append(serials, words.Serial(r.Entry.Serial))
	}
	if serials != nil {
		im.addNote(key.Name, wholeKey, "its revocations are not imported: %s",
			hints.For(cause.RevocationsOmitted, strings.Join(serials, ", ")))
	}
}

// checkRule compares a key's approval rule in the backup with its rule in the cluster. It returns ErrNeedsRule if that
// is absent or weaker and there are versions to import (anyMissing), unless [Options.WithoutRules] is set. The
// approvers are not compared, because another cluster has other operators.
func (im *importer) checkRule(ctx context.Context, name string, anyMissing bool) error {
	old := im.backup.Rule(im.options.nameInBackup(name))
	if !old.RequiresApproval() {
		return nil
	}
	var current api.KeyRules
	if err := im.call(ctx, api.KeyRuleList, api.KeyRuleQuery{Key: name}, &current); err != nil {
		return fmt.Errorf("look up the approval rule of %s: %w", name, err)
	}
	difference := "has no rule"
	if len(current.Rules) > 0 {
		switch rule := current.Rules[0]; {
		case rule.Approvals < old.Rule.Approvals:
			difference = fmt.Sprintf("requires only %d", rule.Approvals)
		case rule.Approvals == old.Rule.Approvals && old.Rule.ExcludesAsker && !rule.ExcludesAsker:
			difference = "counts the requester's own approval"
		default:
			return nil
		}
	}
	if im.options.WithoutRules || !anyMissing {
		im.addNote(name, wholeKey, "the key required approval by %s, but %s in this cluster: "+
			"to require those approvals again, %s", old.Rule, difference, hints.For(cause.RuleNotImported))
		return nil
	}
	im.addLeftOut(name, wholeKey, "the key required approval by %s, but %s in this cluster", old.Rule, difference)
	return ErrNeedsRule
}

// findVersion returns the version of target that corresponds to the backup's version v. It matches by blob hash or
// public key. The number and creation time prove nothing: the log's time stands still after a clock was ahead, so two
// different keys can share both, and a version that is wrongly reported as present could be lost.
func findVersion(target api.Key, v *fsm.Version) (api.KeyVersion, bool) {
	blobHashes := []string{dkek.Hash(sha256.Sum256(v.Material.Blob)).String()}
	if v.Former != nil { // during a rekey, v also has a blob under the former DKEK
		blobHashes = append(blobHashes, dkek.Hash(sha256.Sum256(v.Former.Blob)).String())
	}
	for _, stored := range target.Versions {
		samePublicKey := len(stored.Public) > 0 && bytes.Equal(stored.Public, v.Material.Public)
		if slices.Contains(blobHashes, stored.Imported) || samePublicKey { // Imported is the imported blob's hash
			return stored, true
		}
		if slices.Contains(blobHashes, stored.BlobHash) { // the backup is from this cluster
			return stored, true
		}
	}
	return api.KeyVersion{}, false
}

// nameConflict returns the error for a key of the cluster that has no known version in common with the backup's key.
func nameConflict(target api.Key) error {
	message := "the cluster already has a different key with this name: "
	// An adoption wraps a key again, which leaves nothing by which to recognise a symmetric version.
	if slices.ContainsFunc(target.Versions, func(v api.KeyVersion) bool { return v.Adopted && len(v.Public) == 0 }) {
		message = "the cluster's key with this name was adopted from a device, and cannot be compared with the " +
			"backup's: only if it fails to process your old data, "
	}
	return &api.Error{Code: api.CodeExists, Message: message + hints.For(cause.ImportNameTaken)}
}

// mayHaveReservedNumbers reports whether an earlier import may have skipped versions of target, the cluster's key, and
// reserved their numbers. The cluster does not report that, and accepts those versions only out of sequence.
func (im *importer) mayHaveReservedNumbers(target api.Key) bool {
	if len(target.Versions) == 0 {
		return false
	}
	oldest := target.Versions[0]
	return oldest.Imported != "" && !oldest.Adopted
}

// isOwnBackup reports whether the backup belongs to the cluster into which it is imported.
func (im *importer) isOwnBackup() bool {
	source, _ := im.backup.Cluster() // every verified backup has one
	return source.ID.String() == im.status.Cluster.ID
}

// importVersion imports v unless the cluster already has it, and updates *target. outOfSequence specifies whether some
// of the key's version numbers will not be imported, or may be reserved already.
func (im *importer) importVersion(
	ctx context.Context, key *fsm.Key, v *fsm.Version, outOfSequence bool, target *api.Key,
) error {
	if stored, ok := findVersion(*target, v); ok {
		im.report.Here++ // counts the versions that the cluster already had
		if stored.State == api.VersionEnabled && v.State != fsm.Enabled && !im.isOwnBackup() {
			im.addNote(key.Name, v.N, "this version was %s, but is enabled in this cluster", v.State)
		}
		im.noteExposure(key.Name, v, stored)
		return checkMatchesBackup(v, stored)
	}

	createsKey := len(target.Versions) == 0
	q, err := newImportRequest(key, v, im.blobOf(v), createsKey)
	if err != nil {
		return err
	}
	// Drop the key's PKCS #11 ID or label if it belongs to another key of the cluster.
	if err := im.clearIdentityInUse(ctx, &q); err != nil {
		return err
	}
	// KeepNumber permits a version out of sequence, and Reserved stops rotations from reusing the backup's numbers.
	if outOfSequence || uint64(target.Newest)+1 != v.N {
		q.KeepNumber, q.Reserved = true, uint32(key.Next()-1)
	}

	// Older means that an earlier DKEK may have wrapped v, so that this DKEK and an old backup could reveal it.
	q.Older, q.Weak = im.backup.IsOlder(v), v.Weak
	q.WrappedHash = v.WrappedHash() // set if v was originally imported in plaintext
	if im.preservesHistory() {
		q.CreatedAt = new(time.UnixMilli(v.FirstCreated()).UTC())
		// A version that was pending deletion is also imported as disabled. Its mark is dropped, so that the
		// program that set the mark does not enable it again.
		if v.State == fsm.Disabled {
			q.Mark = v.Mark
		}
	}

	updated, err := im.sendImport(ctx, q, v.Material.BlobKind, createsKey)
	if err != nil {
		return err
	}
	*target = updated
	im.report.Imported++

	// Report how the imported version differs from the backup's.
	if v.State == fsm.Pending {
		im.addNote(key.Name, v.N,
			"this version was pending deletion, and was imported as disabled: enable it, or delete it again")
	}
	if v.Mark != q.Mark {
		im.addNote(key.Name, v.N,
			"this version was disabled with the mark %q (a tag that a program sets), which was not imported, "+
				"so the program that disabled it will not re-enable it: when you need the version, %s", v.Mark,
			hints.For(cause.ImportedDisabled))
	}
	stored, ok := findVersion(updated, v)
	if !ok {
		return errors.New("internal error: the imported key version is missing from the node's response")
	}
	im.noteExposure(key.Name, v, stored)
	return checkMatchesBackup(v, stored)
}

// preservesHistory reports whether versions retain their creation times and marks. They do if the cluster was rebuilt
// from the backup's cluster, whose programs must recognise their versions.
func (im *importer) preservesHistory() bool {
	source, _ := im.backup.Cluster() // every verified backup has one
	return slices.Contains(im.status.RebuiltFrom, source.ID.String())
}

// newImportRequest builds the request that imports v from the blob wrapped. If createsKey is true, the request also
// includes the key's attributes.
func newImportRequest(key *fsm.Key, v *fsm.Version, wrapped []byte, createsKey bool) (api.KeyImportRequest, error) {
	q := api.KeyImportRequest{
		Name: key.Name, File: wrapped, Version: uint32(v.N), Type: string(key.Type), Disabled: v.State != fsm.Enabled,
	}
	if createsKey {
		q.KeySettings = apiform.KeySettings(key.Settings())
	}

	blob, err := keyfile.Read(q.File)
	if err == nil && blob.Type == "" && key.Type.Family() == hsm.FamilyAES {
		// A card cannot determine the type from the blob alone, so send a key file that specifies it.
		q.File, err = keyfile.Write(keyfile.Key{Blob: blob.Blob, Type: key.Type}, nil)
	}
	return q, err
}

// checkMatchesBackup returns an error if target has a different public key or number than the backup's version v.
func checkMatchesBackup(v *fsm.Version, target api.KeyVersion) error {
	if !bytes.Equal(target.Public, v.Material.Public) {
		return ErrForged
	}
	if uint64(target.Number) != v.N {
		return fmt.Errorf("the cluster has this key under a different version number (%d): "+
			"applications must use that number", target.Number)
	}
	return nil
}
