package soft

import (
	"bytes"
	"cmp"
	"context"
	"hash/maphash"
	"slices"

	"github.com/google/btree"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/paged"
)

// entry is the in-memory index entry of a stored key. It contains no pointers, so the garbage collector
// does not scan it. The public and the private key are parsed on demand.
type entry struct {
	id       uint64   // identifies the key in the cache; a Device never reuses an ID
	location location // where the key's record is in the file
	metadata span     // where the key's metadata is in Device.metadata
}

// entries maps each occupied slot to its entry.
type entries = paged.Table[hsm.Slot, entry]

// metadataArena stores the data that List returns: the key records without their private keys, packed
// into large chunks. Stored bytes are never modified, so a shallow clone of the arena can be read without
// a lock. Compaction replaces the arena with one that omits deleted keys.
type metadataArena [][]byte

// span is the position of one key's metadata in a metadataArena.
type span struct {
	chunk      uint32
	start, end uint16
}

// add copies one key's metadata into the arena, and returns the position of the copy.
func (a *metadataArena) add(encoded []byte) span {
	last := len(*a) - 1
	if last < 0 || len((*a)[last])+len(encoded) > chunkSize {
		*a = append(*a, make([]byte, 0, chunkSize))
		last++
	}
	start := len((*a)[last])
	(*a)[last] = append((*a)[last], encoded...)
	return span{chunk: uint32(last), start: uint16(start), end: uint16(start + len(encoded))}
}

func (a metadataArena) at(s span) []byte { return a[s.chunk][s.start:s.end] }

func (a metadataArena) record(s span) keyRecord {
	r, _ := decodeKeyFields(a.at(s)) // the record was validated before it was added
	return r
}

// object converts the record to an [hsm.Object] that shares no memory with it.
func (k keyRecord) object() (hsm.Object, error) {
	public, err := decodePublic(k.keyType, bytes.Clone(k.public))
	if err != nil {
		return hsm.Object{}, err
	}
	attributes := hsm.Attributes{Label: string(k.label), Tag: append([]byte(nil), k.tag...)}
	return hsm.Object{Slot: k.slot, Type: k.keyType, Public: public, Attributes: attributes}, nil
}

// tagIndex finds slots by the first hsm.TagKeySize bytes of a key's tag, which is an opaque value that the
// caller stores with the key. The upper 32 bits of an item are a hash of that prefix and the lower 32 bits
// are the slot, so the slots for one prefix form a range. Hashes can collide, so a lookup must also
// compare the tags.
type tagIndex struct {
	seed  maphash.Seed
	items *btree.BTreeG[uint64]
}

// newTagIndex returns an empty index, backed by a B-tree of degree 32.
func newTagIndex() tagIndex { return tagIndex{maphash.MakeSeed(), btree.NewOrderedG[uint64](32)} }

func (x tagIndex) item(tag []byte, slot hsm.Slot) uint64 {
	return maphash.Bytes(x.seed, tag[:min(len(tag), hsm.TagKeySize)])<<32 | uint64(slot)
}

// addEntryLocked indexes the key r, whose slot must be empty, and returns the ID of the new entry.
// encoded is the key's record without the leading kind byte.
func (d *Device) addEntryLocked(r keyRecord, encoded []byte, at location) uint64 {
	d.lastID++
	metadata := d.metadata.add(encoded[:len(encoded)-len(r.private)]) // the private key is the last field
	*d.entries.Put(r.slot) = entry{id: d.lastID, location: at, metadata: metadata}
	d.tags.items.ReplaceOrInsert(d.tags.item(r.tag, r.slot))
	d.usedBytes += int64(at.length)
	return d.lastID
}

// removeEntryLocked removes the key in an occupied slot from the indexes and the cache.
func (d *Device) removeEntryLocked(slot hsm.Slot) {
	e := d.entries.Get(slot)
	d.usedBytes -= int64(e.location.length)
	d.cache.keys.Delete(e.id)
	d.tags.items.Delete(d.tags.item(d.metadata.record(e.metadata).tag, slot))
	d.entries.Delete(slot)
}

// clearEntriesLocked empties the indexes, the metadata and the cache.
func (d *Device) clearEntriesLocked() {
	d.entries, d.metadata, d.tags, d.cache, d.usedBytes = entries{}, nil, newTagIndex(), &cache{}, 0
}

var _ hsm.Searcher = (*Device)(nil)

// List returns every key, in slot order.
func (d *Device) List(ctx context.Context) ([]hsm.Object, error) {
	return d.Select(ctx, func(hsm.Summary) bool { return true })
}

// Select returns the keys for which match returns true, in slot order. It calls match without holding a
// lock, so a slow match does not block other operations. It implements [hsm.Searcher].
func (d *Device) Select(ctx context.Context, match func(hsm.Summary) bool) ([]hsm.Object, error) {
	var spans []span
	var metadata metadataArena
	if err := d.withListAccess(ctx, func() {
		spans, metadata = d.spansLocked(), slices.Clone(d.metadata)
	}); err != nil {
		return nil, err
	}

	var encoded []byte // a copy, so that match cannot modify the arena
	matching := slices.DeleteFunc(spans, func(s span) bool {
		encoded = append(encoded[:0], metadata.at(s)...)
		r, _ := decodeKeyFields(encoded)
		summary := hsm.Summary{Slot: r.slot, Type: r.keyType, Tag: r.tag}
		if r.keyType.Family() != hsm.FamilyRSA { // hsm.Summary defines Public as empty for RSA
			summary.Public = r.public
		}
		return !match(summary)
	})
	return d.decodeObjects(metadata, matching)
}

// spansLocked returns the position of every key's metadata.
func (d *Device) spansLocked() []span {
	spans := make([]span, 0, d.entries.Len())
	for _, e := range d.entries.All {
		spans = append(spans, e.metadata)
	}
	return spans
}

// Find returns the keys whose tags start with tag, in slot order. It implements [hsm.Searcher].
func (d *Device) Find(ctx context.Context, tag [hsm.TagKeySize]byte) (objects []hsm.Object, err error) {
	accessErr := d.withListAccess(ctx, func() {
		var found []span
		start, end := d.tags.item(tag[:], 0), d.tags.item(tag[:], MaxSlots+1) // all slots with this hash
		d.tags.items.AscendRange(start, end, func(item uint64) bool {
			if s := d.entries.Get(hsm.Slot(uint32(item))).metadata; bytes.HasPrefix(d.metadata.record(s).tag, tag[:]) {
				found = append(found, s)
			}
			return true
		})
		objects, err = d.decodeObjects(d.metadata, found)
	})
	return objects, cmp.Or(accessErr, err)
}

// withListAccess checks the context and the login, and then calls list with d.mu held for reading.
func (d *Device) withListAccess(ctx context.Context, list func()) error {
	if err := ctx.Err(); err != nil {
		return err
	}
	d.mu.RLock()
	defer d.mu.RUnlock()
	if err := d.checkLoggedInLocked("list"); err != nil {
		return err
	}
	list()
	return nil
}

// decodeObjects decodes the metadata at spans and returns the objects in slot order.
func (d *Device) decodeObjects(metadata metadataArena, spans []span) ([]hsm.Object, error) {
	objects := make([]hsm.Object, 0, len(spans))
	for _, s := range spans {
		object, err := metadata.record(s).object()
		if err != nil {
			return nil, d.opError("list", hsm.ErrStorage, "a key's record in the device file is corrupt")
		}
		objects = append(objects, object)
	}
	slices.SortFunc(objects, func(a, b hsm.Object) int { return cmp.Compare(a.Slot, b.Slot) })
	return objects, nil
}
