// Package keybackup imports the keys of a backup into another cluster that has the same DKEK (device key encryption
// key). Start with [Open] and [File.Import]. Its API may change in any release.
//
// Keys retain their names and version numbers, so stored ciphertexts still refer to the right version.
// They also retain their type, usage, labels, permitted clients, number of copies, certificates,
// attestations and rotation schedule. Approval rules are not imported, because they were signed by the
// operators of another cluster.
//
// Versions remain flagged if they are weak (guessable) or older than the DKEK (once wrapped under a former
// DKEK), and lost devices remain on record. All versions are recorded as imported. They retain their
// creation times only in a cluster that was rebuilt from the backup's cluster. The [Report] lists the
// other differences, and the keys and versions that were left out.
//
// Only live versions can be imported. A version is live if it is enabled, disabled or pending deletion.
// The backup then contains its blob, which is the key material wrapped under the DKEK.
package keybackup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"iter"
	"math"
	"slices"
	"sync/atomic"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/devicekind"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

var (
	// ErrNeedsRule means that some keys were left out because they have an approval rule in the backup, but a weaker
	// one or none in the cluster. It is returned only if no other key failed. See [Options.WithoutRules].
	ErrNeedsRule = errors.New("keys that required approvals were skipped: " +
		"they have no approval rule in this cluster, or a weaker one")
	// ErrNeedsRestriction means that versions were left out because the cluster's key admits clients whom the
	// backup's key excludes. It is returned only if no other key failed.
	ErrNeedsRestriction = errors.New("versions of restricted keys were skipped: " +
		"in this cluster, other clients could use them")
	// ErrNoKey means that a key in [Options.Names] is not in the backup, or has no live version.
	ErrNoKey = errors.New("the backup has no restorable key with that name")
	// ErrForged means that an imported version has a different public key than the backup records for it.
	// The version remains in the cluster, and must not be used.
	ErrForged = errors.New("the wrapped key does not match its public key in the backup, which may be forged")
)

// A Call sends a request to the cluster's HTTP API, authenticated as an operator, and decodes the result into
// response. route is a route name such as [api.KeyImport].
type Call func(ctx context.Context, route string, request, response any) error

// Options configures an import.
type Options struct {
	// Names lists the keys to import. If it is empty, all keys are imported.
	Names []string
	// As, if set, imports a key under this new name. Names must then have exactly one element. Versions that the
	// cluster has under the original name are skipped, and the others retain their numbers. If the key had an
	// approval rule, the cluster must have one for the new name, unless WithoutRules is set.
	As string
	// WithoutRules also imports keys that have an approval rule in the backup, but a weaker one or none in the
	// cluster. Those keys can then be used without those approvals.
	WithoutRules bool
	// Progress, if not nil, is called after each key with the number of live versions processed so far.
	Progress func(versions int)
	// Parallel is the maximum number of keys to import concurrently. Zero means 1. Above 1, the [Call] must be safe
	// for concurrent use. Progress is never called concurrently, and the report's order is unaffected.
	// Parallel is ignored if the cluster has a hardware device, because requests queued for it would time out.
	Parallel int
}

// Report describes the result of an import.
type Report struct {
	Imported int    `json:"imported"`           // the number of versions imported
	Here     int    `json:"here"`               // the number of versions that the cluster already had
	Notes    []Item `json:"notes,omitempty"`    // risks, and differences from the backup
	LeftOut  []Item `json:"left_out,omitempty"` // keys and versions that were not imported
	// Warnings describes how others might obtain the keys: through devices that were lost or left the backup's
	// cluster, or through a DKEK that was being replaced.
	Warnings []string `json:"warnings,omitempty"`
}

// Item is an entry in a [Report]. It concerns a key or one of its versions.
type Item struct {
	Key     string `json:"key"`
	Version uint64 `json:"version,omitempty"` // 0 if the entry concerns the whole key
	Why     string `json:"why"`               // a human-readable explanation
}

// String formats the item as "KEY: WHY" or "KEY@VERSION: WHY".
func (i Item) String() string { return i.name() + ": " + i.Why }

func (i Item) name() string {
	if i.Version == 0 {
		return i.Key
	}
	return fmt.Sprintf("%s@%d", i.Key, i.Version)
}

// versionsPerPart is roughly how many versions of a [File] are held in memory at once, unless the file is very large.
const versionsPerPart = 10_000

// File is a verified backup whose keys are read as they are imported.
type File struct {
	view    *fsm.View                   // the backup's state, possibly without its keys
	parts   iter.Seq2[*fsm.View, error] // yields the keys in batches, called parts
	options Options

	unrestricted *fsm.View // view as it was before [File.Restrict], or nil
}

// Open verifies a backup file, validates [Options.As], and fails with [ErrNoKey] if a key in [Options.Names] cannot be
// restored. The file must remain open until the import has finished.
func Open(file io.ReaderAt, options Options) (*File, error) {
	if err := options.checkAs(); err != nil {
		return nil, err
	}
	// This scan only verifies the file, so the callbacks discard the keys and versions.
	b, err := fsm.ScanBackup(io.NewSectionReader(file, 0, math.MaxInt64), func(*fsm.Key) {}, func(*fsm.Version) {})
	if err != nil {
		return nil, err
	}

	parts := b.Parts(file, versionsPerPart, options.Names...)
	if len(options.Names) > 0 {
		for part, err := range parts { // there is a single part, with just the named keys
			if err != nil {
				return nil, err
			}
			if err := checkNames(part, options); err != nil {
				return nil, err
			}
		}
	}
	return &File{view: b.State, parts: parts, options: options}, nil
}

// Restrict makes the import treat each key as no more usable than it is in later, which are other states of the
// backup's cluster. Their client lists and approval rules then apply, and a version that they have
// disabled or deleted is imported as disabled. It adds no version. See [fsm.Merge], whose report it returns.
//
// Nothing authenticates the later states. The import therefore only warns of the devices that they record as lost,
// and Restrict fails if they would use up most of the remaining version numbers of a key that is to be imported.
//
// whole must be the backup's whole state, which f then holds in memory.
func (f *File) Restrict(whole *fsm.View, later []*fsm.View) (*fsm.MergeReport, error) {
	if whole.Digest() != f.view.Digest() {
		return nil, fmt.Errorf("%w: it has changed since it was verified", fsm.ErrBackup)
	}
	var options fsm.MergeOptions
	for _, state := range later {
		for key := range state.Keys("" /* prefix */, "" /* after */) {
			options.ExcludeKeys = append(options.ExcludeKeys, key.Name)
		}
	}
	merged, report, err := fsm.Merge(whole, later, options)
	if err != nil {
		return nil, err
	}
	for key := range whole.Keys("" /* prefix */, "" /* after */) {
		isSelected := len(f.options.Names) == 0 || slices.Contains(f.options.Names, key.Name)
		limit := (key.Next()+fsm.MaxKeyVersionNumber)/2 + 1
		if restricted, ok := merged.Key(key.Name); ok && isSelected && restricted.Next() > limit {
			return nil, fmt.Errorf("%w: a later state uses up most version numbers of the key %s, and may be forged",
				fsm.ErrBackup, key.Name)
		}
	}
	f.unrestricted = whole
	f.view, f.parts = merged, func(yield func(*fsm.View, error) bool) { yield(merged, nil) }
	return report, nil
}

// Import imports the keys, which it reads in parts to limit memory use. A version that was pending deletion is imported
// as disabled. If Import finds that the file has changed since [Open], it imports none of the new content and fails
// with [fsm.ErrBackup].
//
// If the cluster refuses a key or version, Import continues with the others. The report lists each refusal, and one
// of them is returned as the error. A failure that is not specific to one key, such as a lost connection, aborts the
// import. After any error, the report describes what was done, and the call can be repeated to import the rest.
func (f *File) Import(ctx context.Context, call Call) (Report, error) {
	im := importer{send: call, backup: f.view, options: f.options, callers: new(atomic.Pointer[map[string]bool])}
	if err := im.readCluster(ctx); err != nil {
		return im.report, err
	}
	if slices.ContainsFunc(im.status.Devices, func(d api.Device) bool { return !devicekind.Named(d.Kind).Software }) {
		im.options.Parallel = 1 // requests that queue for a hardware device would time out
	}
	if im.clusterKCV != (dkek.KCV{}) { // the cluster can unwrap keys of the backup
		if err := im.importFormerDevices(ctx, cmp.Or(f.unrestricted, f.view)); err != nil {
			return im.report, err
		}
	}

	keysWithRule := map[string]bool{} // filled by importPart
	for part, err := range f.parts {
		if err != nil {
			return im.report, errors.Join(err, im.failure)
		}
		im.part = part
		im.importPart(ctx, keysWithRule)
		if im.aborted {
			return im.report, im.failure
		}
	}

	// Report the approval rules for which the backup has no key.
	for rule := range im.backup.NewestRules() {
		if !keysWithRule[rule.Name] && rule.RequiresApproval() && len(f.options.Names) == 0 {
			im.addLeftOut(rule.Name, wholeKey, "the backup has an approval rule (%s) but no such key; "+
				"if you still need the rule, %s", rule.Rule, hints.For(cause.RuleNotImported))
		}
	}
	return im.report, cmp.Or(im.failure, im.skipErr)
}

func checkNames(view *fsm.View, options Options) error {
	for _, name := range options.Names {
		if key, ok := view.Key(name); !ok || len(liveVersions(view, key)) == 0 {
			return fmt.Errorf("%.128s: %w", name, ErrNoKey)
		}
	}
	return nil
}

// liveVersions returns the versions of a key that still have a blob, oldest first.
func liveVersions(view *fsm.View, key *fsm.Key) []*fsm.Version {
	return slices.DeleteFunc(slices.Collect(view.Versions(key.ID)),
		func(v *fsm.Version) bool { return !v.State.Live() })
}

// importer holds the state of an import. Each key is imported by a copy of the importer that has its own outcome, so
// that keys can be imported concurrently. In its methods, target is a key or version as the target cluster reports it.
type importer struct {
	send          Call
	status        api.Status                       // the cluster's status before the import
	defaultCopies int                              // the number of copies that the cluster's policy requires
	callers       *atomic.Pointer[map[string]bool] // the cache of listCallers, shared between all keys
	backup        *fsm.View                        // the backup's state, possibly without its keys
	part          *fsm.View                        // the part of the backup that is being imported
	clusterKCV    dkek.KCV                         // the cluster's DKEK check value; zero if no blob matches it
	options       Options
	outcome
}

// outcome is the result of importing one key, or the accumulated result of the import.
type outcome struct {
	report       Report
	numProcessed int   // see Options.Progress
	skipErr      error // ErrNeedsRule or ErrNeedsRestriction, if a key was left out for that reason
	failure      error // the error that the import returns; see recordFailure
	aborted      bool  // a failure occurred that would affect all remaining keys
}

// readCluster fetches the cluster's policy and status, and determines which blobs the cluster can unwrap.
// A backup that was taken during a rekey contains blobs under two DKEKs.
func (im *importer) readCluster(ctx context.Context) error {
	var current api.DKEK // queried separately, because the cluster status may predate the import of the DKEK
	if err := im.call(ctx, api.DKEKStatus, nil, &current); err != nil {
		return err
	}
	// A missing DKEK is not an error here, because the cluster then refuses the first key with a helpful message.
	if kcv, err := dkek.ParseKCV(current.KCV); err == nil {
		// Census groups the backup's versions into classes, by properties such as the DKEKs that wrap them.
		for class := range im.backup.Census() {
			if class.Under(kcv) {
				im.clusterKCV = kcv
			}
		}
	}

	var policy api.Policy
	if err := im.call(ctx, api.PolicyShow, nil, &policy); err != nil {
		return err
	}
	im.defaultCopies = policy.Copies
	return im.call(ctx, api.ClusterStatus, nil, &im.status)
}

// blobOf returns the blob of a live version under the cluster's DKEK, or nil if there is none. If no blob in the backup
// matches that DKEK, it returns the version's current blob and leaves the refusal to the cluster.
func (im *importer) blobOf(v *fsm.Version) []byte {
	return v.BlobUnder(cmp.Or(im.clusterKCV, v.Material.KCV))
}

func (im *importer) addNote(name string, version uint64, format string, args ...any) {
	im.report.Notes = append(im.report.Notes, Item{name, version, fmt.Sprintf(format, args...)})
}

func (im *importer) addLeftOut(name string, version uint64, format string, args ...any) {
	im.report.LeftOut = append(im.report.LeftOut, Item{name, version, fmt.Sprintf(format, args...)})
}
