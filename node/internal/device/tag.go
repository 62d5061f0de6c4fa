package device

import (
	"encoding/binary"

	"github.com/keycustodian/keycustodian/fsm"
)

const (
	// tagSize is the length of an ObjectTag in bytes.
	tagSize = 32
	// maxIncarnation tells a tag from an ID of the same length that another program gave, such as
	// a hash. No cluster is recovered that often.
	maxIncarnation = 1 << 32
)

// ObjectTag is carried by every object that a custodian makes in a device. It names the request
// that made the key, and the incarnation and applied index at which the object was made. As
// bytes: request (16), incarnation (8), index (8), big endian.
type ObjectTag struct {
	request     fsm.RequestID
	Incarnation uint64
	index       uint64
}

// Bytes returns the tag as it is stored with an object: request ID, incarnation and index.
func (t ObjectTag) Bytes() []byte {
	out := make([]byte, 0, tagSize)
	out = append(out, t.request[:]...)
	out = binary.BigEndian.AppendUint64(out, t.Incarnation)
	return binary.BigEndian.AppendUint64(out, t.index)
}

// parseTag reads a tag. It returns false for one that no custodian can have written.
func parseTag(tag []byte) (t ObjectTag, ok bool) {
	if len(tag) != tagSize {
		return ObjectTag{}, false
	}
	copy(t.request[:], tag)
	t.Incarnation = binary.BigEndian.Uint64(tag[16:])
	t.index = binary.BigEndian.Uint64(tag[24:])
	if t.request == (fsm.RequestID{}) || t.Incarnation == 0 || t.Incarnation > maxIncarnation {
		return ObjectTag{}, false
	}
	return t, true
}

// NewTag returns the tag of an object that is made at this state.
func (d *Device) NewTag(view *fsm.View, request fsm.RequestID) ObjectTag {
	t := ObjectTag{request: request, index: view.Index()}
	if cluster, ok := view.Cluster(); ok {
		t.Incarnation = cluster.Incarnation
	}
	return t
}
