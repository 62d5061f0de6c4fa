package fsm

import (
	"bytes"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/text/words"
)

// After a rekey has replaced the DKEK, the blobs (wrapped keys) of existing key versions are still
// wrapped under the former DKEK. A rewrap ceremony converts them. Two nodes, its recipients, do the
// work: the writer and the checker. In a cluster of one member there is no checker.
//
//  1. The holders release their shares of both DKEKs to the recipients, which reconstruct the DKEKs
//     in their hosts' memory.
//  2. The writer rewraps each blob, commits the results with Rewrapped commands, and then submits
//     its signed report. From then on it cannot change the blobs.
//  3. The checker computes each new blob again, and submits its report if they match. The ceremony
//     can then be closed as a success.
//
// A rewrapped version retains its former blob for the devices that still have the former DKEK.
// DropFormer removes that blob once the rewrap has succeeded and there are no such devices.

// RewrapTerms is the part of a ceremony request that is specific to a [CeremonyRewrap]. The
// request's Source names the sharing of the current DKEK.
type RewrapTerms struct {
	Former SharingRef  `cbor:"1,keyasint"` // last sharing of the former DKEK
	Writer dkek.NodeID `cbor:"2,keyasint"` // the recipient that commits the new blobs
}

// FormerBlob is the blob that a version had before it was rewrapped.
type FormerBlob struct {
	KCV  dkek.KCV `cbor:"1,keyasint"` // check value of the DKEK that wraps Blob
	Blob []byte   `cbor:"2,keyasint"`
}

// IsRewrappable reports whether a host that has the DKEK can decrypt blobs of the given format, and
// so rewrap them. It cannot decrypt those of a YubiHSM.
func IsRewrappable(format string) bool {
	return format == hsm.BlobSmartCardHSM || format == hsm.BlobPKCS11
}

// BlobUnder returns v's blob under the DKEK with the given check value, or nil if it has none.
func (v *Version) BlobUnder(kcv dkek.KCV) []byte {
	switch {
	case v.Material.KCV == kcv:
		return v.Material.Blob
	case v.Former != nil && v.Former.KCV == kcv:
		return v.Former.Blob
	}
	return nil
}

// Under reports whether the versions in class c have a blob under the DKEK with the given check
// value. A class groups the versions that agree in properties such as their state and their DKEKs.
func (c VersionClass) Under(kcv dkek.KCV) bool {
	if !c.State.Live() || kcv == (dkek.KCV{}) { // a zero FormerKCV means that there is no former blob
		return false
	}
	return c.KCV == kcv || c.FormerKCV == kcv
}

// prepareRewrap checks a request to open a rewrap against the state. It completes the row of the
// new ceremony with the nodes that may release shares: the holders of either sharing.
func (t *txn) prepareRewrap(request *CeremonyRequest, ceremony *Ceremony) *Error {
	const maxRecipients = 2 // the writer and the checker
	former, ok := t.FormerSharing()
	switch {
	case !ok || !t.RewrapDue():
		return refuse(WrongState, "no keys need to be rewrapped under a new DKEK")
	case request.Source != t.cluster().Proven || request.Rewrap.Former != former.Ref():
		// Proven refers to the current sharing.
		return refuse(Conflict, "the rewrap request does not match the shares of the current and former DKEKs").
			WithCause(cause.RekeyDue)
	case !slices.Contains(ceremony.Recipients, request.Rewrap.Writer):
		return refuse(BadRequest,
			"malformed rewrap request: the node that rewraps the keys must be a recipient of the shares")
	case len(ceremony.Recipients) != min(maxRecipients, t.rowCount(TableMembers)):
		return refuse(NotAllowed, "a rewrap requires one member to rewrap the keys and another member to check them")
	}
	for _, other := range t.listOpenCeremonies() {
		if other.Kind == CeremonyRewrap {
			return ceremonyInProgressError(other, "the keys are already being rewrapped")
		}
	}

	current, _ := t.ProvenSharing() // exists, since there is a former sharing
	for _, holder := range slices.Concat(current.Plan.Holders, former.Plan.Holders) {
		ceremony.Holders = append(ceremony.Holders, holder.Node)
	}
	slices.SortFunc(ceremony.Holders, compareNodeIDs)
	ceremony.Holders = slices.Compact(ceremony.Holders)
	return nil
}

// parseRewrapTerms returns the rewrap terms from ceremony.Open, the encoded ceremony request. It
// returns an error if the ceremony is not a rewrap.
func parseRewrapTerms(ceremony *Ceremony) (*RewrapTerms, *Error) {
	request, err := parseCeremonyRequest(ceremony.Open)
	if err != nil {
		return nil, err
	}
	if request.Rewrap == nil {
		return nil, refuse(NotAllowed,
			"malformed request: ceremony %v is a %s, not a rewrap", ceremony.ID, ceremony.Kind)
	}
	return request.Rewrap, nil
}

// checkFormerShareRelease checks the release of a share of the former DKEK. The ceremony must be a
// rewrap that names the former sharing, and the releasing node must be a holder of that sharing.
func (t *txn) checkFormerShareRelease(release *Release, ceremony *Ceremony) *Error {
	terms, err := parseRewrapTerms(ceremony)
	if err != nil {
		return err
	}
	if former, ok := t.FormerSharing(); !ok || former.Ref() != terms.Former || !former.hasHolder(release.Holder) {
		return refuse(NotAllowed, "node %v has no share of the former DKEK to release", release.Holder)
	}
	return nil
}

// checkRewrapReportOrder refuses a report from the checker until the writer has reported. Before
// that, the writer could still replace a blob that the checker has checked.
func checkRewrapReportOrder(ceremony *Ceremony, reporter dkek.NodeID) *Error {
	terms, err := parseRewrapTerms(ceremony)
	if err != nil {
		return err
	}
	if reporter != terms.Writer && !ceremony.HasReported(terms.Writer) {
		return refuse(WrongState, "cannot check the rewrapped keys yet: the node that rewraps them has not finished")
	}
	return nil
}

// checkRewrapComplete checks that a rewrap may be closed as a success: all recipients have
// reported, and every version that is not destroyed has a blob under the current DKEK.
func (t *txn) checkRewrapComplete(ceremony *Ceremony) *Error {
	if len(ceremony.reporters()) < len(ceremony.Recipients) {
		return refuse(WrongState,
			"cannot complete the rewrap: the node that rewraps the keys or the node that checks them has not finished")
	}
	if remaining := t.RekeyCounts().NotRewrapped; remaining > 0 {
		return refuse(WrongState, "%s not rewrapped under the new DKEK yet",
			words.Count(remaining, "key version is", "key versions are"))
	}
	return nil
}

// completeRewrap records that a rewrap has succeeded. From then on, holders no longer release shares
// of the former DKEK. An open ceremony that still needs them, such as the provisioning of a device with
// that DKEK, could never finish, so completeRewrap voids it. A ceremony that has done its work and only
// has to be closed stays open.
func (t *txn) completeRewrap() {
	t.updateCluster(func(c *Cluster) { c.RewrapDue = false })
	for _, ceremony := range t.listOpenCeremonies() {
		sharing, err := t.subjectSharing(ceremony) // the sharing that the ceremony deals or uses
		if err != nil || sharing.Status != SharingFormer {
			continue // the ceremony needs no shares of the former DKEK
		}
		canCloseAsSuccess := t.checkSuccessOutcome(ceremony) == nil
		if !canCloseAsSuccess {
			t.closeCeremony(ceremony, OutcomeVoid,
				"it takes shares of the former DKEK, and the keys are rewrapped: open it again")
		}
	}
}

// Rewrapped is the command with which the writer of a rewrap stores a batch of blobs under the
// current DKEK. It is accepted only until the writer has reported. It can overwrite the new blobs
// of an earlier rewrap that failed, and it skips destroyed versions.
type Rewrapped struct {
	Ceremony CeremonyID      `cbor:"1,keyasint"`
	Items    []RewrappedBlob `cbor:"2,keyasint"`
}

// RewrappedBlob is the new blob of one version in a [Rewrapped] command.
type RewrappedBlob struct {
	Version VersionRef `cbor:"1,keyasint"`
	Blob    []byte     `cbor:"2,keyasint"`

	// Wrapped is not a wrapped key, but the SHA-256 of the ciphertext in Blob. Some imported versions
	// store that hash in [Imported.Wrapped], so that nodes can detect a second import of the same key.
	// The ciphertext changes with the DKEK, so Wrapped must be set if and only if the version has such
	// a hash.
	Wrapped []byte `cbor:"3,keyasint,omitempty"`
}

// Kind implements [Body].
func (*Rewrapped) Kind() Kind { return KindRewrapped }

func (b *Rewrapped) apply(t *txn) (Value, *Error) {
	ceremony, err := t.requireLiveCeremony(b.Ceremony) // open, approved and not expired
	if err != nil {
		return Value{}, err
	}
	terms, err := parseRewrapTerms(ceremony)
	if err != nil {
		return Value{}, err
	}
	if err := t.requireNode(terms.Writer); err != nil {
		return Value{}, err
	}
	if ceremony.HasReported(terms.Writer) {
		return Value{}, refuse(WrongState, "cannot store more rewrapped keys: "+
			"the node has already reported completion, and the keys are being checked")
	}
	refs := make([]VersionRef, len(b.Items))
	for i, item := range b.Items {
		refs[i] = item.Version
	}
	if err := validateVersionRefs(refs); err != nil {
		return Value{}, err
	}

	for _, item := range b.Items {
		if err := t.storeRewrappedBlob(item, terms.Former.KCV, t.cluster().Proven.KCV); err != nil {
			return Value{}, err
		}
	}
	return Value{}, nil
}

// storeRewrappedBlob makes item.Blob the blob of its version, and retains the blob under the former
// DKEK in [Version.Former]. It does nothing if the version is destroyed, that is, no longer "live".
//
// The state machine cannot decrypt blobs. It checks only that the new blob has the length of the
// old one and begins with the check value of the current DKEK. The checker verifies the contents.
func (t *txn) storeRewrappedBlob(item RewrappedBlob, formerKCV, currentKCV dkek.KCV) *Error {
	version, ok := t.Version(item.Version.Key, item.Version.N)
	if !ok {
		return refuse(NotFound, "version %d of key %v does not exist", item.Version.N, item.Version.Key)
	}
	if !version.State.Live() {
		return nil
	}
	formerBlob := version.BlobUnder(formerKCV)
	switch {
	case formerBlob == nil:
		return refuse(WrongState, "cannot rewrap %s: it is not wrapped under the former DKEK",
			t.versionNameOf(item.Version))
	case len(item.Blob) != len(formerBlob) || !bytes.HasPrefix(item.Blob, currentKCV[:]):
		return refuse(BadRequest,
			"malformed request: invalid rewrapped key for %s: it has the wrong length or DKEK check value",
			t.versionNameOf(item.Version))
	case len(item.Wrapped) != len(version.WrappedHash()): // a new hash is required exactly if there is an old one
		return refuse(BadRequest,
			"malformed request: invalid rewrapped key for %s: "+
				"it must include a hash if, and only if, the version already has one",
			t.versionNameOf(item.Version))
	}

	updated := *version
	updated.Former = &FormerBlob{KCV: formerKCV, Blob: formerBlob}
	updated.Material.Blob = item.Blob
	updated.Material.KCV = currentKCV
	// Born is the check value of the first DKEK that wrapped the version, and shows that an old backup
	// may still expose the key. If Born is already set, it refers to an even earlier DKEK, and stays.
	if version.Born == (dkek.KCV{}) {
		updated.Born = formerKCV
	}
	if len(item.Wrapped) > 0 {
		// Replace only the hash. The other fields identify the imported key, whatever the DKEK.
		updated.Imported = new(*version.Imported)
		updated.Imported.Wrapped = item.Wrapped
	}
	t.putRow(&updated)
	return nil
}

// WrappedHash returns v's [Imported.Wrapped], or nil if v was not imported.
func (v *Version) WrappedHash() []byte {
	if v.Imported == nil {
		return nil
	}
	return v.Imported.Wrapped
}

// MayDropFormer reports whether the blobs under the former DKEK may be removed. They may once no
// rewrap is due and no member's device has that DKEK.
func (v *View) MayDropFormer() bool { return !v.RewrapDue() && len(v.MembersWithFormerDKEK()) == 0 }

// DropFormer is the command that removes the former blobs of a batch of versions. It fails unless
// [View.MayDropFormer] is true, and skips versions that do not exist or have no former blob.
type DropFormer struct {
	Items []VersionRef `cbor:"1,keyasint"`
}

// Kind implements [Body].
func (*DropFormer) Kind() Kind { return KindDropFormer }

func (b *DropFormer) apply(t *txn) (Value, *Error) {
	if err := t.requireMember(); err != nil {
		return Value{}, err
	}
	if err := validateVersionRefs(b.Items); err != nil {
		return Value{}, err
	}
	if !t.MayDropFormer() {
		return Value{}, refuse(WrongState,
			"cannot discard the old wrapped keys yet: a rewrap is pending, or a device still has the former DKEK")
	}

	// Dropping all former blobs can take many commands. Only the removal of the last blob is audited.
	remaining := t.RekeyCounts().FormerBlobs
	for _, ref := range b.Items {
		version, ok := t.Version(ref.Key, ref.N)
		if !ok || version.Former == nil {
			continue
		}
		updated := *version
		updated.Former = nil
		t.putRow(&updated)
		remaining--
		if remaining == 0 {
			t.audit("dkek drop", version.Former.KCV.String(), "", newAttrs("former_kcv", version.Former.KCV.String()))
		}
	}
	return Value{}, nil
}
