package device

import (
	"encoding/binary"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
)

const (
	// tagSize is the length of an encoded ObjectTag in bytes.
	tagSize = 32

	// maxIncarnation is the largest incarnation in a valid tag. No cluster is recovered that often,
	// and the limit distinguishes a tag from another program's ID of the same length, such as a hash.
	maxIncarnation = 1 << 32
)

// An ObjectTag is the metadata that a node stores with each object that it creates in its own device.
//
// When the node later lists the device, the tag's request ID links the object to its key version in the
// replicated state. If there is no such version, the creation may have failed, and the object is garbage.
// But the state may also have been restored from a backup that is older than the object, which must then
// not be deleted. The incarnation and the index help to tell the two cases apart.
//
// The encoding is the request ID (16 bytes), followed by the incarnation and the index (8 bytes
// each, big-endian).
type ObjectTag struct {
	request     fsm.RequestID // the request that created the key
	Incarnation uint64        // the cluster's incarnation when the object was created
	index       uint64        // the Raft index of the node's state when the object was created
}

// Bytes returns the encoding of t.
func (t ObjectTag) Bytes() []byte {
	b := make([]byte, 0, tagSize)
	b = append(b, t.request[:]...)
	b = binary.BigEndian.AppendUint64(b, t.Incarnation)
	return binary.BigEndian.AppendUint64(b, t.index)
}

// parseTag decodes a tag. It returns false if b cannot have been written by a node.
func parseTag(b []byte) (t ObjectTag, ok bool) {
	if len(b) != tagSize {
		return ObjectTag{}, false
	}
	copy(t.request[:], b)
	t.Incarnation = binary.BigEndian.Uint64(b[16:])
	t.index = binary.BigEndian.Uint64(b[24:])
	if t.request == (fsm.RequestID{}) || t.Incarnation == 0 || t.Incarnation > maxIncarnation {
		return ObjectTag{}, false
	}
	return t, true
}

// HasTag reports whether a node, and not another program, has created the object.
func HasTag(object hsm.Object) bool {
	_, ok := parseTag(object.Tag)
	return ok
}

// predates reports whether the tag's object is too old to hold the key of version, which has the same request ID.
//
// A request can run again after a recovery or restore, each of which starts a new incarnation. It then generates a
// new key, so an object from an earlier incarnation than version's holds a different one. A repeated import yields
// the same key, so predates is always false for an imported version.
func (t ObjectTag) predates(version *fsm.Version) bool {
	return version.Imported == nil && t.Incarnation < version.Material.Incarnation
}

// NewTag returns the tag for a new object that holds the key of request. view is the node's current
// state.
func (d *Device) NewTag(view *fsm.View, request fsm.RequestID) ObjectTag {
	t := ObjectTag{request: request, index: view.Index()}
	if cluster, ok := view.Cluster(); ok {
		t.Incarnation = cluster.Incarnation
	}
	return t
}
