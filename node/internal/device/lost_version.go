package device

import (
	"strconv"
	"strings"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
)

// LostVersion is an object that was a version of a key in an earlier incarnation, and that the state lacks.
// Its label says which version: see [Label].
type LostVersion struct {
	Request fsm.RequestID // that made the version
	Label   string
	N       uint64
	Public  []byte // DER; nil for an AES key
}

// AsLostVersion returns what an object was. It returns false if no custodian made it before the state's
// incarnation, or if the state has its version.
func AsLostVersion(view *fsm.View, object hsm.Object) (LostVersion, bool) {
	tag, ours := parseTag(object.Tag)
	cluster, ok := view.Cluster()
	if !ours || !ok || tag.Incarnation >= cluster.Incarnation {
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

// MatchesKeyName reports whether the label is that of a version of this key. Of a long name, it has only the end.
func (l LostVersion) MatchesKeyName(name string) bool { return KeyLabel(name, l.N) == l.Label }

// KeyName returns the name of the key, or false if the label may lack its beginning.
func (l LostVersion) KeyName() (string, bool) {
	name, _, _ := strings.Cut(l.Label, "@")
	return name, len(l.Label) < hsm.MaxLabel
}

// LostVersions returns the lost versions that the device holds. The table must be open.
func (s *SlotTable) LostVersions(view *fsm.View) (list []LostVersion) {
	var objects []hsm.Object
	s.mu.Lock()
	for _, c := range s.otherSlots {
		if c.state == slotQuarantined || c.state == slotOrphan {
			objects = append(objects, c.Object)
		}
	}
	s.mu.Unlock()
	for _, object := range objects {
		if lost, ok := AsLostVersion(view, object); ok {
			list = append(list, lost)
		}
	}
	return list
}
