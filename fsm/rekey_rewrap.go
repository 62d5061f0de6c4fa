package fsm

import (
	"bytes"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/text/words"
)

// RewrapTerms are those of a ceremony of kind [CeremonyRewrap]. Its recipients put the DKEK in force and the former one
// together in their hosts. The writer gives each version a blob under the one in force. The other recipient, which a
// cluster of one node lacks, computes each blob again.
type RewrapTerms struct {
	Former SharingRef  `cbor:"1,keyasint"`
	Writer dkek.NodeID `cbor:"2,keyasint"`
}

// FormerBlob is a version as it was wrapped before a rewrap.
type FormerBlob struct {
	KCV  dkek.KCV `cbor:"1,keyasint"`
	Blob []byte   `cbor:"2,keyasint"`
}

// IsRewrappable reports whether a host with the DKEK can read a kind of blob.
func IsRewrappable(kind string) bool { return kind == hsm.BlobSmartCardHSM || kind == hsm.BlobPKCS11 }

// BlobUnder returns the version as it is wrapped under the DKEK with this check value, or nil.
func (v *Version) BlobUnder(kcv dkek.KCV) []byte {
	switch {
	case v.Material.KCV == kcv:
		return v.Material.Blob
	case v.Former != nil && v.Former.KCV == kcv:
		return v.Former.Blob
	}
	return nil
}

// Under reports whether the versions of a class have a blob under the DKEK with this check value.
func (c VersionClass) Under(kcv dkek.KCV) bool {
	return c.State.Live() && kcv != dkek.KCV{} && (c.KCV == kcv || c.FormerKCV == kcv)
}

func (t *txn) prepareRewrap(o *CeremonyRequest, row *Ceremony) *Error {
	former, ok := t.FormerSharing()
	switch {
	case !ok || !t.RewrapDue():
		return refuse(WrongState, "no rewrap is due")
	case o.Source != t.cluster().Proven || o.Rewrap.Former != former.Ref():
		return refuse(Conflict, "the Open does not name the sharing in force and the former one")
	case !slices.Contains(row.Recipients, o.Rewrap.Writer):
		return refuse(BadRequest, "the writer is no recipient")
	case len(row.Recipients) != min(2, t.rowCount(TableMembers)):
		return refuse(NotAllowed, "a rewrap takes a writer and another member as its checker")
	}
	for _, c := range t.listOpenCeremonies() {
		if c.Kind == CeremonyRewrap {
			return ceremonyInProgressError(c, "the keys are rewrapped")
		}
	}
	proven, _ := t.ProvenSharing()
	for _, h := range slices.Concat(proven.Plan.Holders, former.Plan.Holders) {
		row.Holders = append(row.Holders, h.Node)
	}
	slices.SortFunc(row.Holders, compareNodeIDs)
	row.Holders = slices.Compact(row.Holders)
	return nil
}

// parseRewrapTerms returns the terms of a ceremony that must be a rewrap.
func parseRewrapTerms(c *Ceremony) (*RewrapTerms, *Error) {
	o, err := parseCeremonyRequest(c.Open)
	if err != nil {
		return nil, err
	}
	if o.Rewrap == nil {
		return nil, refuse(NotAllowed, "ceremony %v is a %s, not a rewrap", c.ID, c.Kind)
	}
	return o.Rewrap, nil
}

// checkFormerShareRelease checks the holder of a share of the former DKEK that goes to a recipient of a rewrap.
func (t *txn) checkFormerShareRelease(b *Release, c *Ceremony) *Error {
	terms, err := parseRewrapTerms(c)
	if err != nil {
		return err
	}
	if former, ok := t.FormerSharing(); !ok || former.Ref() != terms.Former || !former.hasHolder(b.Holder) {
		return refuse(NotAllowed, "node %v has no share of the former DKEK to give", b.Holder)
	}
	return nil
}

// checkRewrapReportOrder refuses the checker's report before the writer's: after that one, no blob changes.
func checkRewrapReportOrder(c *Ceremony, by dkek.NodeID) *Error {
	terms, err := parseRewrapTerms(c)
	if err == nil && by != terms.Writer && !c.reporters()[terms.Writer] {
		return refuse(WrongState, "the writer has not reported yet")
	}
	return err
}

// checkRewrapComplete checks that a rewrap has reached its end.
func (t *txn) checkRewrapComplete(c *Ceremony) *Error {
	if len(c.reporters()) < len(c.Recipients) {
		return refuse(WrongState, "the writer or the checker has not reported")
	}
	if left := t.RekeyCounts().NotRewrapped; left > 0 {
		return refuse(WrongState, "%s not rewrapped", words.Count(left, "key version is", "key versions are"))
	}
	return nil
}

// completeRewrap follows the success of a rewrap. From then on no device gets the former DKEK.
func (t *txn) completeRewrap() {
	t.updateCluster(func(c *Cluster) { c.RewrapDue = false })
	for _, c := range t.listOpenCeremonies() {
		if s, err := t.subjectSharing(c); err == nil && s.Status == SharingFormer && t.checkSuccessOutcome(c) != nil {
			t.closeCeremony(c, OutcomeVoid, "it takes shares of the former DKEK, and the keys are rewrapped: open it again")
		}
	}
}

// Rewrapped gives versions a blob under the DKEK in force, and keeps the one under the former DKEK. It may replace the new
// blob of a rewrap that failed. Only the writer of a rewrap sends it, before its report. Destroyed versions are skipped.
type Rewrapped struct {
	Ceremony CeremonyID      `cbor:"1,keyasint"`
	Items    []RewrappedBlob `cbor:"2,keyasint"`
}

// RewrappedBlob is one version in [Rewrapped].
type RewrappedBlob struct {
	Version VersionRef `cbor:"1,keyasint"`
	Blob    []byte     `cbor:"2,keyasint"`
	Wrapped []byte     `cbor:"3,keyasint,omitempty"` // replaces [Imported.Wrapped], if the version has that
}

func (*Rewrapped) Kind() Kind { return KindRewrapped }

func (b *Rewrapped) apply(t *txn) (Value, *Error) {
	c, err := t.requireLiveCeremony(b.Ceremony)
	if err != nil {
		return Value{}, err
	}
	terms, err := parseRewrapTerms(c)
	if err != nil {
		return Value{}, err
	}
	if err := t.requireNode(terms.Writer); err != nil {
		return Value{}, err
	}
	if c.reporters()[terms.Writer] {
		return Value{}, refuse(WrongState, "the writer has reported: its blobs are being checked")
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

func (t *txn) storeRewrappedBlob(item RewrappedBlob, from, to dkek.KCV) *Error {
	v, ok := t.Version(item.Version.Key, item.Version.N)
	if !ok {
		return refuse(NotFound, "no version %d of key %v", item.Version.N, item.Version.Key)
	}
	if !v.State.Live() {
		return nil
	}
	old := v.BlobUnder(from)
	switch {
	case old == nil:
		return refuse(WrongState, "%s has no blob under the former DKEK", t.versionNameOf(item.Version))
	case len(item.Blob) != len(old) || !bytes.HasPrefix(item.Blob, to[:]):
		return refuse(BadRequest, "the new blob of %s has another length, or not the check value of the DKEK", t.versionNameOf(item.Version))
	case len(item.Wrapped) != len(v.WrappedHash()):
		return refuse(BadRequest, "%s keeps the hash of its wrapped key, and no other version gets one", t.versionNameOf(item.Version))
	}
	next := *v
	next.Former, next.Material.Blob, next.Material.KCV = &FormerBlob{KCV: from, Blob: old}, item.Blob, to
	if v.Born == (dkek.KCV{}) {
		next.Born = from
	}
	if len(item.Wrapped) > 0 {
		next.Imported = &Imported{Source: v.Imported.Source, Mark: v.Imported.Mark, Wrapped: item.Wrapped}
	}
	t.putRow(&next)
	return nil
}

// WrappedHash returns [Imported.Wrapped], or nil.
func (v *Version) WrappedHash() []byte {
	if v.Imported == nil {
		return nil
	}
	return v.Imported.Wrapped
}

// MayDropFormer reports whether no key and no device needs a blob under the former DKEK.
func (v *View) MayDropFormer() bool { return !v.RewrapDue() && len(v.MembersWithFormerDKEK()) == 0 }

// DropFormer removes the former blobs of versions, if [View.MayDropFormer]. Versions without one are skipped.
type DropFormer struct {
	Items []VersionRef `cbor:"1,keyasint"`
}

func (*DropFormer) Kind() Kind { return KindDropFormer }

func (b *DropFormer) apply(t *txn) (Value, *Error) {
	if err := t.requireMember(); err != nil {
		return Value{}, err
	}
	if err := validateVersionRefs(b.Items); err != nil {
		return Value{}, err
	}
	if !t.MayDropFormer() {
		return Value{}, refuse(WrongState, "a rewrap is due, or a device has the former DKEK")
	}
	left := t.RekeyCounts().FormerBlobs
	for _, ref := range b.Items {
		v, ok := t.Version(ref.Key, ref.N)
		if !ok || v.Former == nil {
			continue
		}
		next := *v
		next.Former = nil
		t.putRow(&next)
		if left--; left == 0 {
			t.audit("dkek drop", v.Former.KCV.String(), "", newAttrs("former_kcv", v.Former.KCV.String()))
		}
	}
	return Value{}, nil
}
