package device

import (
	"strconv"
	"strings"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
)

// A LostVersion is a key version that still exists in a device, but is missing from the replicated state.
// This happens when a cluster is restored from a backup that predates the version. An operator can then
// have the cluster adopt the object, that is, import it under its old name and number.
//
// The name and number are recovered from the object's label, which [KeyLabel] formats as NAME@NUMBER.
// A label that would exceed [hsm.MaxLabel] bytes loses its beginning, so the name may be incomplete.
type LostVersion struct {
	Request fsm.RequestID // the request that created the version
	Label   string        // the object's label in the device
	N       uint64        // the version number
	Public  []byte        // the DER-encoded public key; nil for a symmetric key
}

// AsLostVersion reports whether an object is a lost version, and if so describes it. That requires
// that [AsUnrecordedVersion] accepts the object, and that it is from an earlier incarnation of the cluster.
func AsLostVersion(view *fsm.View, object hsm.Object) (LostVersion, bool) {
	// A node tags each object that it creates with the request ID and the cluster's incarnation, a number
	// that grows with each recovery or restore.
	if tag, _ := parseTag(object.Tag); tag.Incarnation >= view.Incarnation() {
		return LostVersion{}, false
	}
	return AsUnrecordedVersion(view, object)
}

// AsUnrecordedVersion describes an object that a node created, if view has no version for the object's request and
// the label ends in a valid version number. In the current incarnation, such an object is either the leftover of a
// creation, or a version that a damaged or reverted log has lost.
func AsUnrecordedVersion(view *fsm.View, object hsm.Object) (LostVersion, bool) {
	tag, tagged := parseTag(object.Tag)
	if !tagged {
		return LostVersion{}, false
	}
	if _, ok := view.VersionByRequest(tag.request); ok {
		return LostVersion{}, false
	}

	_, number, _ := strings.Cut(object.Label, "@")
	n, err := strconv.ParseUint(number, 10, 64)
	if err != nil || n == 0 || n > fsm.MaxKeyVersionNumber {
		return LostVersion{}, false
	}
	return LostVersion{Request: tag.request, Label: object.Label, N: n, Public: objectPublicKeyDER(object)}, true
}

// MatchesKeyName reports whether l could be a version of the key with the given name. If the label
// was truncated, it matches every name with the same ending.
func (l LostVersion) MatchesKeyName(name string) bool { return KeyLabel(name, l.N) == l.Label }

// KeyName returns the key name in the label, and whether the name is known to be complete. A label of
// the maximum length may have been truncated.
func (l LostVersion) KeyName() (string, bool) {
	name, _, _ := strings.Cut(l.Label, "@")
	return name, len(l.Label) < hsm.MaxLabel
}

// LostVersions returns the lost versions in the device, in no particular order. It reads only the table,
// which caches the device's contents, so the caller must first call [SlotTable.ScanIfNeeded].
func (s *SlotTable) LostVersions(view *fsm.View) (versions []LostVersion) {
	// The candidates are the objects that the table could not attribute to a key.
	var candidates []hsm.Object
	s.mu.Lock()
	for _, content := range s.otherSlots {
		if content.state == slotQuarantined || content.state == slotOrphan {
			candidates = append(candidates, content.Object)
		}
	}
	s.mu.Unlock()

	for _, object := range candidates {
		if lost, ok := AsLostVersion(view, object); ok {
			versions = append(versions, lost)
		}
	}
	return versions
}
