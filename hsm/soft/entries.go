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

// entry is a key in a slot. It has no pointer, so the garbage collector does not read it. Both halves of the key
// are parsed only when they are needed.
type entry struct {
	id       uint64 // in the cache; no two entries of a Device ever have the same
	location location
	metadata span
}

type entries = paged.Table[hsm.Slot, entry]

// metadataArena has what List shows: the records of the keys without their private parts, many in a chunk. Its bytes never
// change, so a clone of the slice can be read without a lock. Compaction drops the texts of deleted keys.
type metadataArena [][]byte

// span is where a text lies.
type span struct {
	chunk      uint32
	start, end uint16
}

func (t *metadataArena) add(encoded []byte) span {
	last := len(*t) - 1
	if last < 0 || len((*t)[last])+len(encoded) > chunkSize {
		*t, last = append(*t, make([]byte, 0, chunkSize)), last+1
	}
	start := len((*t)[last])
	(*t)[last] = append((*t)[last], encoded...)
	return span{uint32(last), uint16(start), uint16(start + len(encoded))}
}

func (t metadataArena) at(s span) []byte { return t[s.chunk][s.start:s.end] }

func (t metadataArena) record(s span) keyRecord {
	r, _ := decodeKeyFields(t.at(s)) // it was checked before it was added
	return r
}

func (k keyRecord) object() (hsm.Object, error) {
	public, err := decodePublic(k.keyType, bytes.Clone(k.public))
	if err != nil {
		return hsm.Object{}, err
	}
	attributes := hsm.Attributes{Label: string(k.label), Tag: append([]byte(nil), k.tag...)}
	return hsm.Object{Slot: k.slot, Type: k.keyType, Public: public, Attributes: attributes}, nil
}

// tagIndex finds slots by the beginnings of their tags. An item has 32 bits of their hash, and then the slot.
type tagIndex struct {
	seed  maphash.Seed
	items *btree.BTreeG[uint64]
}

func newTagIndex() tagIndex { return tagIndex{maphash.MakeSeed(), btree.NewOrderedG[uint64](32)} }

func (x tagIndex) item(tag []byte, slot hsm.Slot) uint64 {
	return maphash.Bytes(x.seed, tag[:min(len(tag), hsm.TagKeySize)])<<32 | uint64(slot)
}

// addEntryLocked puts a key into its slot, which is empty, and returns its ID. encoded is its record without the kind.
// Callers hold mu.
func (d *Device) addEntryLocked(r keyRecord, encoded []byte, at location) uint64 {
	d.lastID++
	*d.entries.Put(r.slot) = entry{d.lastID, at, d.metadata.add(encoded[:len(encoded)-len(r.private)])}
	d.tags.items.ReplaceOrInsert(d.tags.item(r.tag, r.slot))
	d.usedBytes += int64(at.length)
	return d.lastID
}

// removeEntryLocked removes a slot's key from memory. Callers hold mu.
func (d *Device) removeEntryLocked(slot hsm.Slot) {
	e := d.entries.Get(slot)
	d.usedBytes -= int64(e.location.length)
	d.cache.keys.Delete(e.id)
	d.tags.items.Delete(d.tags.item(d.metadata.record(e.metadata).tag, slot))
	d.entries.Delete(slot)
}

// clearEntriesLocked removes all keys from memory. Callers hold mu.
func (d *Device) clearEntriesLocked() {
	d.entries, d.metadata, d.tags, d.cache, d.usedBytes = entries{}, nil, newTagIndex(), &cache{}, 0
}

var _ hsm.Searcher = (*Device)(nil)

// List returns every key, in slot order.
func (d *Device) List(ctx context.Context) ([]hsm.Object, error) {
	return d.Select(ctx, func(hsm.Summary) bool { return true })
}

// Select implements [hsm.Searcher]. Other calls do not wait for wants.
func (d *Device) Select(ctx context.Context, match func(hsm.Summary) bool) ([]hsm.Object, error) {
	var spans []span
	var metadata metadataArena
	if err := d.withListAccess(ctx, func() { spans, metadata = d.spansLocked(), slices.Clone(d.metadata) }); err != nil {
		return nil, err
	}
	var encoded []byte // a copy, which wants may change
	return d.decodeObjects(metadata, slices.DeleteFunc(spans, func(s span) bool {
		encoded = append(encoded[:0], metadata.at(s)...)
		r, _ := decodeKeyFields(encoded)
		summary := hsm.Summary{Slot: r.slot, Type: r.keyType, Tag: r.tag}
		if r.keyType.Family() != hsm.FamilyRSA {
			summary.Public = r.public
		}
		return !match(summary)
	}))
}

// spansLocked returns the texts of all keys. Callers hold mu.
func (d *Device) spansLocked() []span {
	spans := make([]span, 0, d.entries.Len())
	for _, e := range d.entries.All {
		spans = append(spans, e.metadata)
	}
	return spans
}

// Find implements [hsm.Searcher].
func (d *Device) Find(ctx context.Context, tag [hsm.TagKeySize]byte) (objects []hsm.Object, err error) {
	accessErr := d.withListAccess(ctx, func() {
		var found []span
		d.tags.items.AscendRange(d.tags.item(tag[:], 0), d.tags.item(tag[:], MaxSlots+1), func(item uint64) bool {
			if s := d.entries.Get(hsm.Slot(uint32(item))).metadata; bytes.HasPrefix(d.metadata.record(s).tag, tag[:]) {
				found = append(found, s)
			}
			return true
		})
		objects, err = d.decodeObjects(d.metadata, found)
	})
	return objects, cmp.Or(accessErr, err)
}

// withListAccess calls list with mu held, if the device may be listed.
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

// decodeObjects returns the keys with these texts in slot order.
func (d *Device) decodeObjects(metadata metadataArena, spans []span) ([]hsm.Object, error) {
	objects := make([]hsm.Object, 0, len(spans))
	for _, s := range spans {
		object, err := metadata.record(s).object()
		if err != nil {
			return nil, d.opError("list", hsm.ErrStorage, "a key's record does not parse")
		}
		objects = append(objects, object)
	}
	slices.SortFunc(objects, func(a, b hsm.Object) int { return cmp.Compare(a.Slot, b.Slot) })
	return objects, nil
}
