package draft

import (
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/dkek/escrow"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/caller/backupfile"
	"github.com/keycustodian/keycustodian/internal/cluster/causes"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
	"github.com/keycustodian/keycustodian/node/operator/internal/verify"
	"github.com/keycustodian/keycustodian/node/operator/internal/wire"
)

// This file determines which key versions a rebuild can import from the backup of a lost cluster. A version's blob is
// its key, wrapped under a DKEK (device key encryption key), and a DKEK is identified by its key check value (KCV).
// A version's homes are the names of the new nodes whose devices could hold it, or nil if no device can import it.

// A keyClass holds the properties of a key version that determine which devices can hold it.
type keyClass struct {
	keyType  hsm.KeyType
	blobKind string // the format of the wrapped key
}

// backupKeys is the result of scanning the key versions in a backup. Versions are named NAME@VERSION. The requested
// versions are the live ones that [Rebuild.WithoutKeys] does not omit.
//
// A rebuild imports one DKEK. If the backup was made during a rekey, some versions may be wrapped only under the other.
type backupKeys struct {
	importStep *plan.Import          // the step that imports the versions
	byClass    map[keyClass][]string // the requested versions that the chosen DKEK can unwrap
	otherDKEK  []string              // the requested versions that it cannot unwrap
	destroyed  []fsm.InheritedRecord // records of the destroyed versions, for the new cluster
	leftOut    map[string]bool       // the hashes of the wrapped keys that WithoutKeys omits
	maxCopies  map[keyClass]int      // the highest number of copies that a key of the class requires
}

func (k *backupKeys) sortedClasses() []keyClass {
	return slices.SortedFunc(maps.Keys(k.byClass), func(a, b keyClass) int {
		return cmp.Or(cmp.Compare(a.keyType, b.keyType), cmp.Compare(a.blobKind, b.blobKind))
	})
}

// importedClasses counts the key versions that at least one of the devices can import, in the formats that they have
// before and after the import. A software device converts a key to the format that the most devices support.
func (k *backupKeys) importedClasses(devices []api.Device) (before, after []api.KeyClass) {
	for _, c := range k.sortedClasses() {
		class := api.KeyClass{Type: string(c.keyType), BlobKind: c.blobKind, Versions: len(k.byClass[c])}
		importer, homes := wire.ChooseImportDevice(devices, class.Type, class.BlobKind)
		if homes == nil {
			continue
		}
		before = append(before, class)
		class.BlobKind = formatAfterImport(devices, importer, homes)
		after = append(after, class)
	}
	return before, after
}

// formatAfterImport returns the first of the importer's formats that all eligible devices (homes) can read.
func formatAfterImport(devices []api.Device, importer api.Device, homes []string) string {
	return wire.FindFirst(importer.BlobKinds, func(kind string) bool {
		return !slices.ContainsFunc(devices, func(d api.Device) bool {
			return slices.Contains(homes, d.Name) && !slices.Contains(d.BlobKinds, kind)
		})
	})
}

func (k *backupKeys) legacyTypes() (types []hsm.KeyType) {
	for _, class := range k.sortedClasses() {
		if class.keyType.Legacy() {
			types = append(types, class.keyType)
		}
	}
	return slices.Compact(types)
}

// scanKeys rereads the backup to determine which key versions can be restored with the DKEK identified by checkValue,
// and sets r.local.Options.Skip to skip the others. escrowFile may be nil. If devices is nil, as in a rehearsal, device
// capabilities are not checked.
func (r *rebuilder) scanKeys(
	ctx context.Context, progress backupfile.ProgressFunc, checkValue string, escrowFile []byte, devices []api.Device,
) (*backupKeys, error) {
	kcv, _ := dkek.ParseKCV(checkValue) // an invalid value yields zero, which checkDKEK rejects
	if err := r.checkDKEK(kcv, escrowFile); err != nil {
		return nil, err
	}
	r.local.Options.Skip = func(key *fsm.Key, v *fsm.Version) bool {
		_, homes := wire.ChooseImportDevice(devices, string(key.Type), v.Material.BlobKind)
		return r.omits(key, v) || v.BlobUnder(kcv) == nil || (devices != nil && homes == nil)
	}

	r.omittedVersions = map[string][]uint64{}
	var toImport verify.KeyVersionSet
	found := &backupKeys{byClass: map[keyClass][]string{}, maxCopies: map[keyClass]int{}, leftOut: map[string]bool{}}
	unknown := slices.Clone(r.WithoutKeys) // the entries that have not matched a key or version yet
	var coverage ruleCoverage              // which versions have a rule, for the review of an unsigned backup
	byID := map[fsm.KeyID]*fsm.Key{}
	addKey := func(key *fsm.Key) { byID[key.ID] = key }
	classifyVersion := func(v *fsm.Version) {
		key := cmp.Or(byID[v.Key], &fsm.Key{})
		name, class := versionName(key, v), keyClass{key.Type, v.Material.BlobKind}
		unknown = slices.DeleteFunc(unknown, func(given string) bool { return given == key.Name || given == name })
		if v.N > 1 && v.N == key.Newest && slices.Contains(r.WithoutKeys, name) {
			r.warn("you are leaving out %s, the newest version of key %s, so an older version becomes the default: "+
				"after the rebuild, run nodectl key rotate %[2]s to create a new version", name, key.Name)
		}
		if v.State.Live() && r.local.Options.Skip(key, v) {
			r.omittedVersions[key.Name] = append(r.omittedVersions[key.Name], v.N)
		}
		switch {
		case !v.State.Live():
			record := fsm.InheritedRecord{Destroyed: &fsm.DestroyedVersion{Key: key, Version: v}}
			found.destroyed = append(found.destroyed, record)
		case r.omits(key, v):
			_, listed := asImported(key, v, kcv)
			found.leftOut[listed.Imported] = true
		case v.BlobUnder(kcv) == nil:
			found.otherDKEK = append(found.otherDKEK, name)
		default:
			found.maxCopies[class] = max(found.maxCopies[class], key.Policy.Copies)
			found.byClass[class] = append(found.byClass[class], name)
			if !r.local.Options.Skip(key, v) {
				toImport.Add(asImported(key, v, kcv))
				if r.backup.Unsigned() {
					coverage.add(r.backup.State, key, v)
				}
			}
		}
	}

	// The signature need not be required again, because the hash must equal the one that openBackup computed.
	rescanned, err := backupfile.ScanAllowUnsigned(ctx, progress, r.Backup, addKey, classifyVersion)
	if err != nil || rescanned.Hash != r.backup.Hash {
		return nil, cmp.Or(err, fmt.Errorf("%s changed while it was being read: "+
			"wait until nothing is writing to it, then run the same command again", r.Backup))
	}
	// WithoutKeys may also name a rule that has no key.
	unknown = slices.DeleteFunc(unknown, func(name string) bool { return r.backup.State.Rule(name).RequiresApproval() })
	if len(unknown) > 0 {
		return nil, session.Invalidf("the backup has no key %.200q to leave out", unknown[0])
	}

	for _, names := range found.byClass {
		slices.Sort(names)
	}
	r.warnOfCoverage(coverage)
	found.importStep = &plan.Import{
		Backup: r.backup.Hash.String(), Made: time.UnixMilli(r.backup.Time).UTC(),
		Versions: toImport.Len(), Digest: toImport.Digest(), Unsigned: r.backup.Unsigned(),
	}
	return found, r.checkLosses(found, devices)
}

func versionName(key *fsm.Key, v *fsm.Version) string { return fmt.Sprintf("%s@%d", key.Name, v.N) }

func (r *rebuilder) omits(key *fsm.Key, v *fsm.Version) bool {
	return slices.Contains(r.WithoutKeys, key.Name) || slices.Contains(r.WithoutKeys, versionName(key, v))
}

// asImported returns a key and its version as nodes will list them after the import. The version's Imported field is
// the hash of the wrapped key that is imported.
func asImported(key *fsm.Key, v *fsm.Version, kcv dkek.KCV) (*api.Key, *api.KeyVersion) {
	listed := &api.Key{Name: key.Name, Type: string(key.Type), Usage: wire.VerbList(key.Usage), Legacy: key.Legacy}
	for _, client := range key.Policy.Clients {
		listed.Clients = append(listed.Clients, client.String())
	}
	version := &api.KeyVersion{Number: uint32(v.N), State: api.VersionDisabled, Public: v.Material.Public}
	version.Imported = dkek.Hash(sha256.Sum256(v.BlobUnder(kcv))).String()
	if v.State == fsm.Enabled {
		version.State = api.VersionEnabled
	}
	return listed, version
}

// checkDKEK returns an error if kcv is neither the backup's current DKEK nor one that wraps any of its keys, or if the
// escrow file contradicts the backup's record of that escrow. It adds a warning if the DKEK may be exposed.
func (r *rebuilder) checkDKEK(kcv dkek.KCV, escrowFile []byte) error {
	view := r.backup.State
	proven, _ := view.ProvenSharing() // the sharing of the backup's current DKEK
	matches := kcv == proven.KCV
	// Census groups the key versions into classes. The versions of a class are wrapped under the same DKEKs.
	for class := range view.Census() {
		matches = matches || class.Under(kcv)
	}

	// The first two cases below check the escrow file against the ceremony that wrote it. The others only choose the
	// hint, which is used if the DKEK does not match. If the DKEK comes from share files, there is no escrow file to
	// parse, and the initial wording stays.
	what, hint := "the share files are", "use the files of the backup's DKEK, or another backup"
	if file, err := escrow.Parse(escrowFile); err == nil {
		what = "the escrow file of " + words.Time(time.UnixMilli(file.Time)) + " is"
		c, recorded := view.Ceremony(file.Ceremony)
		switch {
		case recorded && c.Outcome == fsm.OutcomeSuccess &&
			causes.EscrowSharingHash(api.Ceremony{Detail: c.Detail}) != file.SharingHash().String():
			return hints.Wrap("use another escrow file",
				errors.New(what+" not from the set of shares that the backup records for that escrow"))
		case recorded && c.Outcome != fsm.OutcomeSuccess && c.Outcome != fsm.OutcomeOpen:
			r.warn("%s from an escrow that was not completed, so the other people may not have their files: "+
				"ask them, or use a file from a completed escrow", what)
		case file.Sharing.Plan.Cluster != r.backup.Cluster:
			hint = "the escrow file is from another cluster: " + hint
		case file.Time > r.backup.Time:
			hint = "the backup predates the escrow file's DKEK: use a newer backup, or an older escrow file"
		default:
			hint = "the escrow file is outdated: pass the newer one, or its directory, to --escrow"
		}
	}
	if !matches {
		return hints.Wrap(hint,
			fmt.Errorf("%s for the DKEK %v, but %s requires the DKEK %s", what, kcv, r.Backup, r.kcv()))
	}

	exposed := kcv != proven.KCV // a rekey was replacing this DKEK, possibly after a theft
	if exposed && view.RekeyCounts().NotRewrapped == 0 {
		r.warn("the newer DKEK %v can also restore every key: if you have its escrow files, use those", proven.KCV)
	}
	// The DKEK is also exposed if a device that an operator recorded as lost may still contain it.
	for d := range view.FormerDevices() {
		exposed = exposed || (d.Lost != "" && d.Exposure(view).KCV == kcv)
	}
	if exposed {
		r.warn("this DKEK may be exposed, because it was being replaced or is in a lost device: " +
			"after the rebuild, run nodectl cluster change --rekey")
	}
	return nil
}

// checkLosses returns an error if a requested key version cannot be restored, unless r.AcceptLoss is set. It adds
// warnings for the versions that are left out or converted, and for those that only some of the devices can hold.
func (r *rebuilder) checkLosses(found *backupKeys, devices []api.Device) error {
	var losses []string
	hint := "use the escrow or share files of the other DKEK, or another backup"
	if len(found.otherDKEK) > 0 {
		losses = []string{"the backup was taken during a rekey, and only the other DKEK can restore " +
			wire.JoinTruncated(found.otherDKEK)}
	}
	for _, class := range found.sortedClasses() {
		names := wire.JoinTruncated(found.byClass[class])
		importer, homes := wire.ChooseImportDevice(devices, string(class.keyType), class.blobKind)
		format := cmp.Or(formatAfterImport(devices, importer, homes), class.blobKind)
		if format != class.blobKind {
			r.warn("a software device will convert %s (%s) from the format %s to %s; the format determines "+
				"which devices can hold a key, and whether it can be exported to a card (docs/reference/devices.md)",
				names, class.keyType, class.blobKind, format)
		}
		keys := fmt.Sprintf("%s (%s, format %s)", names, class.keyType, format)
		if most := found.maxCopies[class]; homes != nil && most > len(homes) {
			r.warn("keys of type %s required up to %d copies, and will require only %d, "+
				"because too few of the new devices can hold them",
				class.keyType, most, len(homes))
		}
		switch {
		case len(homes) == len(devices): // every device is eligible
		case homes == nil:
			hint = "add a node whose device can import these keys. A temporary node with a software device " +
				"converts the keys, but sees the DKEK (docs/repair/repair-everything.md)"
			if keytype.ByName(class.keyType).Generic {
				hint = "software devices cannot hold " + string(class.keyType) + ": " +
					hints.WrappedCurveDevice
			}
			losses = append(losses, "no new device can import "+keys)
		default:
			r.warn("only %s can hold %s; the other nodes cannot take over these keys after a failure",
				wire.JoinTruncated(homes), keys)
		}
	}

	if len(losses) > 0 && !r.AcceptLoss {
		return hints.Wrap(hint+"; to rebuild without these keys, pass --accept-loss",
			errors.New(strings.Join(losses, "; ")))
	}
	if len(r.WithoutKeys) > 0 {
		losses = append(losses, wire.JoinTruncated(r.WithoutKeys))
	}
	for _, text := range losses {
		r.warn("left out: %s; a single operator with the backup can still import these later, under any name, "+
			"so store the backup securely", text)
	}
	return nil
}
