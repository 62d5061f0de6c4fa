// Package keybackup imports the keys of a backup into another cluster that has the same DKEK (device key
// encryption key). It is for tools that move or restore individual keys without nodectl. Its API is
// stable.
//
//	backup, err := keybackup.Open(file, keybackup.Options{})
//	...
//	report, err := backup.Import(ctx, keybackup.Through(op.Client()))
//
// Keys keep their names and the numbers of their versions, so stored ciphertexts still name the right
// version. They also keep their type, usage, labels, clients, copies, certificates, attestations and schedule.
// Rules do not come along, since the operators of another cluster signed them.
// Versions that were weak or older than the DKEK stay so, and lost devices stay on record. All versions count as
// imported. They keep their creation times only in a cluster that was rebuilt from the backup's cluster.
// The report names every other difference, and each key and version that is left out.
package keybackup

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"iter"
	"math"
	"slices"
	"sync/atomic"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/keyfile"
	"github.com/keycustodian/keycustodian/internal/devicekind"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

var (
	// ErrNeedsRule means that keys were left out because they had a rule, and have none in the cluster.
	// All other keys are imported.
	ErrNeedsRule = errors.New("keys that needed approvals have no rule in this cluster")
	// ErrNoKey means that the backup has no key of a name that was asked for, or only its destroyed versions.
	ErrNoKey = errors.New("the backup has no such key that can be restored")
	// ErrForged means that a version was imported whose blob has another key than the backup says.
	ErrForged = errors.New("the key in its blob is not the one that the backup names")
)

// Call makes a request of the HTTP API with an operator's key. route is a name such as [api.KeyImport].
type Call func(ctx context.Context, route string, request, response any) error

// Through returns the Call of a client.
func Through(c *client.Client) Call {
	return func(ctx context.Context, route string, request, response any) error {
		_, err := c.Do(ctx, route, request, response)
		return err
	}
}

// Options say what is imported.
type Options struct {
	// Names are the keys to import; none is all.
	Names []string
	// As, if set, is another name for the only key in Names. The versions that the cluster does not have under
	// the original name are imported under this one, with their numbers. If the key had a rule, this name needs one.
	As string
	// WithoutRules also imports keys that had a rule and have none in the cluster. They then need no approvals.
	WithoutRules bool
	// Skip selects live versions that are left out without a line in the report. Their numbers stay reserved.
	// A key with no other live version is left out whole.
	Skip func(key *fsm.Key, v *fsm.Version) bool
	// Progress is told after each key how many live versions are dealt with so far, without the skipped ones.
	Progress func(versions int)
	// Resume says that only this import has changed the cluster. Certificates and schedules that an interrupted
	// import did not set are then set. Otherwise they are only noted, since somebody may have removed them.
	Resume bool
	// Parallel is how many keys are imported at a time; 0 is 1. With more, the [Call] must be safe for
	// concurrent use. Skip and Progress are never called concurrently, and the report keeps its order.
	// A cluster with a hardware device gets one key at a time, since requests that queue for it would time out.
	Parallel int
	// Hash, if set, refuses a backup with another [fsm.BackupStatement.Hash], as an [fsm.ErrBackup].
	Hash dkek.Hash
	// AcceptUnsigned lets [Open] read a backup that was extracted from a host's snapshot. No member vouches for
	// the names and settings of its keys, and rules may have been removed from it.
	AcceptUnsigned bool
}

func (o Options) checkHash(hash dkek.Hash) error {
	if o.Hash != (dkek.Hash{}) && o.Hash != hash {
		return fmt.Errorf("its hash is %v, and %v is expected: %w", hash, o.Hash, fsm.ErrBackup)
	}
	return nil
}

// Report says what an import has done.
type Report struct {
	Imported int    `json:"imported"`           // versions
	Here     int    `json:"here"`               // versions that the cluster had already
	Notes    []Item `json:"notes,omitempty"`    // what is imported, but differs from the backup
	LeftOut  []Item `json:"left_out,omitempty"` // what is not imported
	// Warnings say who else may have the keys: they name lost devices, and a DKEK that was being replaced.
	Warnings []string `json:"warnings,omitempty"`
}

// Item says something about a key, or about one of its versions.
type Item struct {
	Key     string `json:"key"`
	Version uint64 `json:"version,omitempty"` // 0: the whole key
	Why     string `json:"why"`
}

func (i Item) String() string { return i.name() + ": " + i.Why }

func (i Item) name() string {
	if i.Version == 0 {
		return i.Key
	}
	return fmt.Sprintf("%s@%d", i.Key, i.Version)
}

// Import imports the keys of a backup. A version that waited for its deletion is
// imported as disabled. A key or version that is refused does not stop the others: the report names each, and
// the error is that of one of them. A failure that is not about one key, such as a lost connection, ends the
// import. After any error, the report says what was done, and the same call imports the rest.
func Import(ctx context.Context, call Call, b *fsm.Backup, options Options) (Report, error) {
	if err := Check(b, options); err != nil {
		return Report{}, err
	}
	view := b.Machine.State()
	return (&File{view, func(yield func(*fsm.View, error) bool) { yield(view, nil) }, options}).Import(ctx, call)
}

// versionsPerPart is about how many versions of a [File] are in memory at once, unless the file is very large.
const versionsPerPart = 10_000

// File is a verified backup whose keys are read as they are imported.
type File struct {
	view    *fsm.View
	parts   iter.Seq2[*fsm.View, error]
	options Options
}

// Open verifies a backup, and does what [Check] does. The file must stay open until the import ends.
func Open(file io.ReaderAt, options Options) (*File, error) {
	if err := options.checkAs(); err != nil {
		return nil, err
	}
	scan := fsm.ScanBackup
	if options.AcceptUnsigned {
		scan = fsm.ScanBackupOrUnsigned
	}
	b, err := scan(io.NewSectionReader(file, 0, math.MaxInt64), func(*fsm.Key) {}, func(*fsm.Version) {})
	if err != nil {
		return nil, err
	}
	if err := options.checkHash(b.Hash); err != nil {
		return nil, err
	}
	parts := b.Parts(file, versionsPerPart, options.Names...)
	if len(options.Names) > 0 {
		for keys, err := range parts {
			if err == nil {
				err = checkNames(keys, options)
			}
			if err != nil {
				return nil, err
			}
		}
	}
	return &File{b.State, parts, options}, nil
}

// Import is [Import] without memory for all keys. If the file changes meanwhile, it imports nothing of
// the new content, and ends with [fsm.ErrBackup].
func (f *File) Import(ctx context.Context, call Call) (Report, error) {
	im := importer{cluster: call, view: f.view, options: f.options, callers: new(atomic.Pointer[map[string]bool])}
	if err := im.readCluster(ctx); err != nil {
		return im.report, err
	}
	if slices.ContainsFunc(im.status.Devices, func(d api.Device) bool { return !devicekind.Named(d.Kind).Software }) {
		im.options.Parallel = 1
	}
	if im.kcv != (dkek.KCV{}) {
		if err := im.reportFormerDevices(ctx); err != nil {
			return im.report, err
		}
	}
	hasRule := map[string]bool{}
	for keys, err := range f.parts {
		if err != nil {
			return im.report, errors.Join(err, im.failure)
		}
		im.keys = keys
		if im.importPart(ctx, hasRule); im.aborted {
			return im.report, im.failure
		}
	}
	for rule := range im.view.NewestRules() {
		if !hasRule[rule.Name] && rule.RequiresApproval() && len(f.options.Names) == 0 {
			im.leaveOut(rule.Name, 0, "the backup has its rule (%s), but no such key", rule.Rule)
		}
	}
	return im.report, cmp.Or(im.failure, im.ruleErr)
}

// Check returns the error of an [Import] that needs no cluster to be seen: an [ErrNoKey], or a wrong hash.
func Check(b *fsm.Backup, options Options) error {
	if err := options.checkAs(); err != nil {
		return err
	}
	if err := options.checkHash(b.Hash); err != nil {
		return err
	}
	return checkNames(b.Machine.State(), options)
}

func checkNames(view *fsm.View, options Options) error {
	for _, name := range options.Names {
		if key, ok := view.Key(name); !ok || len(liveVersions(view, key)) == 0 {
			return fmt.Errorf("%.128s: %w", name, ErrNoKey)
		}
	}
	return nil
}

// liveVersions returns the versions of a key that have a blob, the oldest first.
func liveVersions(view *fsm.View, key *fsm.Key) []*fsm.Version {
	return slices.DeleteFunc(slices.Collect(view.Versions(key.ID)), func(v *fsm.Version) bool { return !v.State.Live() })
}

// importer is the state of an import. Each key is imported by a copy of it, with an outcome of its own.
type importer struct {
	cluster Call
	status  api.Status                       // of the cluster, before the import
	copies  int                              // of the cluster's policy
	callers *atomic.Pointer[map[string]bool] // see listCallers
	view    *fsm.View                        // of the backup; it may lack the keys
	keys    *fsm.View                        // the part of the backup that is being imported
	kcv     dkek.KCV                         // of the cluster's DKEK; zero if the backup has no blob under it
	options Options
	outcome
}

type outcome struct {
	report   Report
	versions int // see Options.Progress
	ruleErr  error
	failure  error // see fail
	aborted  bool  // by a failure that every further key would meet
}

// readCluster asks for the policy and the status, and finds out which blobs the cluster reads.
// A backup that was made during a rekey has those of two DKEKs.
func (im *importer) readCluster(ctx context.Context) error {
	var current api.DKEK // the status alone may be from before the DKEK was imported
	if err := im.call(ctx, api.DKEKStatus, nil, &current); err != nil {
		return err
	}
	if kcv, err := dkek.ParseKCV(current.KCV); err == nil { // without a DKEK, the first import is refused with advice
		for class := range im.view.Census() {
			if class.Under(kcv) {
				im.kcv = kcv
			}
		}
	}
	var policy api.Policy
	if err := im.call(ctx, api.PolicyShow, nil, &policy); err != nil {
		return err
	}
	im.copies = policy.Copies
	return im.call(ctx, api.ClusterStatus, nil, &im.status)
}

// blobOf returns the blob of a live version that is imported; nil if it has none under the cluster's DKEK.
func (im *importer) blobOf(v *fsm.Version) []byte { return v.BlobUnder(cmp.Or(im.kcv, v.Material.KCV)) }

func (im *importer) note(name string, n uint64, format string, args ...any) {
	im.report.Notes = append(im.report.Notes, Item{name, n, fmt.Sprintf(format, args...)})
}

func (im *importer) leaveOut(name string, n uint64, format string, args ...any) {
	im.report.LeftOut = append(im.report.LeftOut, Item{name, n, fmt.Sprintf(format, args...)})
}

// importKey imports those of these live versions of a key that the cluster lacks.
func (im *importer) importKey(ctx context.Context, key *fsm.Key, versions []*fsm.Version) error {
	if len(versions) == 0 {
		im.leaveOut(key.Name, 0, "it was destroyed")
		return nil
	}
	var target api.Key
	if err := im.call(ctx, api.KeyShow, api.KeyQuery{Key: key.Name}, &target); err != nil && !errors.Is(err, &api.Error{Code: api.CodeNotFound}) {
		return err
	}
	inCluster := func(v *fsm.Version) bool { _, ok := findVersion(target, v); return ok }
	// If a rebuild has left the key out, the cluster has only its destroyed versions.
	isInherited := func(stored api.KeyVersion) bool {
		v, ok := im.keys.Version(key.ID, uint64(stored.Number))
		return ok && im.preservesHistory() && !v.State.Live() && stored.CreatedAt.UnixMilli() == v.FirstCreated()
	}
	isSameKey := slices.ContainsFunc(versions, inCluster) || slices.ContainsFunc(target.Versions, isInherited)
	if len(target.Versions) > 0 && !isSameKey {
		return &api.Error{Code: api.CodeExists, Message: "the cluster has another key of this name"}
	}
	anyMissing := slices.ContainsFunc(versions, func(v *fsm.Version) bool { return !inCluster(v) })
	if err := im.checkRule(ctx, key.Name, anyMissing); err != nil {
		return err
	}
	complete := true
	gaps := uint64(len(versions)) != key.Next()-1 || slices.ContainsFunc(versions, func(v *fsm.Version) bool { return im.blobOf(v) == nil })
	for v := range im.keys.Versions(key.ID) {
		if !v.State.Live() {
			im.leaveOut(key.Name, v.N, "it was destroyed")
		} else if !slices.ContainsFunc(versions, func(wanted *fsm.Version) bool { return wanted.N == v.N }) {
			continue
		} else if im.blobOf(v) == nil {
			im.leaveOut(key.Name, v.N, "the backup was made during a rekey, and has it only under the other DKEK")
		} else if err := im.importVersion(ctx, key, v, gaps, &target); err != nil {
			if im.recordFailure(key.Name, v.N, err); im.aborted {
				return nil
			}
			complete = false
		}
	}
	if len(target.Versions) == 0 {
		return nil
	}
	if err := im.notePolicyDifferences(ctx, key, target); err != nil {
		return err
	}
	if err := im.importAttestations(ctx, key.Name, versions, target); err != nil {
		return err
	}
	// A schedule must not give the number of a version that is still to be imported.
	return im.importSettings(ctx, key, versions, target, complete && (im.options.Resume || im.report.Imported > 0))
}

// importSettings copies the certificates and the schedule of a key that has just got its last versions. Otherwise it only notes
// what the cluster lacks, since somebody may have removed it. A refusal is a note too, so that the other keys are imported.
func (im *importer) importSettings(ctx context.Context, key *fsm.Key, versions []*fsm.Version, target api.Key, apply bool) error {
	set := func(n uint64, what, route string, request any) error {
		if !apply {
			im.note(key.Name, n, "it had a %s, and has none here", what)
			return nil
		}
		err := im.call(ctx, route, request, new(api.Key))
		var refused *api.Error
		if errors.As(err, &refused) && slices.Contains([]api.Code{api.CodeBadRequest, api.CodeWrongState, api.CodeNotFound}, refused.Code) {
			im.note(key.Name, n, "its %s is not imported: %s", what, refused.Message)
		} else if err != nil {
			return fmt.Errorf("the %s of %s: %w", what, key.Name, err)
		}
		return nil
	}
	for _, v := range versions {
		chain := im.keys.Chain(key.ID, v.N)
		if stored, _ := findVersion(target, v); chain == nil || stored.Certificate != nil || stored.Gone() {
			continue
		}
		q := api.KeyCertificateRequest{Key: fmt.Sprintf("%s@%d", key.Name, v.N), Chain: chain}
		if err := set(v.N, "certificate", api.KeyCertificateSet, q); err != nil {
			return err
		}
	}
	if s, ok := im.keys.Schedule(key.ID); ok && target.RotateEverySeconds == 0 {
		return set(0, "schedule", api.KeySchedule, api.KeyScheduleRequest{Key: key.Name, RotateEverySeconds: s.Every / 1000})
	}
	return nil
}

// checkRule compares a key's rule with that in the cluster. lacking says whether there are versions to import.
func (im *importer) checkRule(ctx context.Context, name string, anyMissing bool) error {
	old := im.view.Rule(im.options.nameInBackup(name))
	if !old.RequiresApproval() {
		return nil
	}
	var current api.KeyRules
	if err := im.call(ctx, api.KeyRuleList, api.KeyRuleQuery{Key: name}, &current); err != nil {
		return fmt.Errorf("the rule of %s: %w", name, err)
	}
	switch {
	case len(current.Rules) > 0 && current.Rules[0].Approvals < old.Rule.Approvals:
		im.note(name, 0, "it needed the approval of %s, and needs only %d here", old.Rule, current.Rules[0].Approvals)
	case len(current.Rules) > 0:
	case im.options.WithoutRules || !anyMissing:
		im.note(name, 0, "it needed the approval of %s, and needs none here", old.Rule)
	default:
		im.leaveOut(name, 0, "it needed the approval of %s, and has no rule here", old.Rule)
		return ErrNeedsRule
	}
	return nil
}

// findVersion returns the version of a key in the cluster that is a version of the backup.
func findVersion(target api.Key, v *fsm.Version) (api.KeyVersion, bool) {
	sources := []string{dkek.Hash(sha256.Sum256(v.Material.Blob)).String()}
	if v.Former != nil {
		sources = append(sources, dkek.Hash(sha256.Sum256(v.Former.Blob)).String())
	}
	for _, stored := range target.Versions {
		if slices.Contains(sources, stored.Imported) || len(stored.Public) > 0 && bytes.Equal(stored.Public, v.Material.Public) {
			return stored, true
		}
		if slices.Contains(sources, stored.BlobHash) { // the backup is from this cluster
			return stored, true
		}
	}
	return api.KeyVersion{}, false
}

// importVersion imports a version unless it is here, and updates here. A key without gaps is imported in the
// way that clusters of every command version know.
func (im *importer) importVersion(ctx context.Context, key *fsm.Key, v *fsm.Version, gaps bool, target *api.Key) error {
	if stored, ok := findVersion(*target, v); ok {
		im.report.Here++
		im.noteExposure(key.Name, v, stored)
		return checkMatchesBackup(v, stored)
	}
	q, err := newImportRequest(key, v, im.blobOf(v), len(target.Versions) == 0)
	if err != nil {
		return err
	}
	if err := im.clearIdentityInUse(ctx, &q); err != nil {
		return err
	}
	if gaps || uint64(target.Newest)+1 != v.N {
		q.KeepNumber, q.Reserved = true, uint32(key.Next()-1)
	}
	if im.canRecordExposure() {
		q.Older, q.Weak = im.view.IsOlder(v), v.Weak
	}
	if im.status.CommandVersion >= fsm.ImportHistorySince {
		q.WrappedHash = v.WrappedHash()
	}
	if im.preservesHistory() {
		q.CreatedAt = new(time.UnixMilli(v.FirstCreated()).UTC())
		if v.State == fsm.Disabled { // a mark would let a program enable a version whose deletion was pending
			q.Mark = v.Mark
		}
	}
	updated, err := im.sendImport(ctx, q, v.Material.BlobKind, len(target.Versions) == 0)
	if err != nil {
		return err
	}
	*target = updated
	im.report.Imported++
	if v.State == fsm.Pending {
		im.note(key.Name, v.N, "it waited for its deletion, and is disabled here: enable it, or delete it again")
	}
	if v.Mark != q.Mark {
		im.note(key.Name, v.N, "it was disabled with the mark %q, and has none here: the program that set it will not enable it", v.Mark)
	}
	if !bytes.Equal(v.WrappedHash(), q.WrappedHash) {
		im.note(key.Name, v.N, "it was first imported in the clear, so an operator may know it, and this cluster does not record that")
	}
	stored, ok := findVersion(updated, v)
	if !ok {
		return errors.New("the node does not show what it has imported")
	}
	im.noteExposure(key.Name, v, stored)
	return checkMatchesBackup(v, stored)
}

// preservesHistory reports whether versions retain their creation times and marks. They do if the cluster was rebuilt
// from the backup's cluster, whose programs must recognise their versions.
func (im *importer) preservesHistory() bool {
	source, _ := im.view.Cluster() // every verified backup has one
	isSuccessor := slices.Contains(im.status.RebuiltFrom, source.ID.String())
	return isSuccessor && im.status.CommandVersion >= fsm.ImportHistorySince
}

// newImportRequest returns the import of a version. first says that it makes the key.
func newImportRequest(key *fsm.Key, v *fsm.Version, wrapped []byte, first bool) (q api.KeyImportRequest, err error) {
	q = api.KeyImportRequest{Name: key.Name, File: wrapped, Version: uint32(v.N), Type: string(key.Type), Disabled: v.State != fsm.Enabled}
	if first {
		q.Copies, q.Legacy, q.Labels = key.Policy.Copies, key.Legacy, map[string]string{}
		for _, l := range key.Labels {
			q.Labels[l.Key] = l.Value
		}
		for _, verb := range key.Usage.Names() {
			q.Usage = append(q.Usage, api.Verb(verb))
		}
		for _, c := range key.Policy.Clients {
			q.Clients = append(q.Clients, c.String())
		}
	}
	blob, err := keyfile.Read(q.File)
	if err == nil && blob.Type == "" && key.Type.Family() == hsm.FamilyAES { // a card cannot see the type in the blob alone
		q.File, err = keyfile.Write(keyfile.Key{Blob: blob.Blob, Type: key.Type}, nil)
	}
	return q, err
}

// checkMatchesBackup returns an error if a version in the cluster has another key or number than in the backup.
func checkMatchesBackup(v *fsm.Version, target api.KeyVersion) error {
	if !bytes.Equal(target.Public, v.Material.Public) {
		return ErrForged
	}
	if uint64(target.Number) != v.N {
		return fmt.Errorf("it is here as version %d", target.Number)
	}
	return nil
}
