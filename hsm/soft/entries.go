package soft

import (
	"context"
	"hash/maphash"
	"maps"
	"slices"
	"strings"
	"sync/atomic"

	"github.com/google/btree"

	"github.com/keycustodian/keycustodian/hsm"
)

// entry is a key in a slot: what List shows, and where its record lies. Both halves of the key are
// parsed only when they are needed. Only at and the atomic fields ever change.
type entry struct {
	keyType hsm.KeyType
	text    string // tag, label and public key, as in the record
	at      place  // guarded by Device.mu

	key  atomic.Pointer[key] // in the cache, or nil
	seen atomic.Bool         // used since the cache's hand last passed

	tagEnd, labelEnd uint16 // in text
}

func newEntry(r keyRecord) *entry {
	return &entry{
		keyType: r.keyType, text: string(r.tag) + string(r.label) + string(r.public),
		tagEnd: uint16(len(r.tag)), labelEnd: uint16(len(r.tag) + len(r.label)),
	}
}

func (e *entry) tag() string    { return e.text[:e.tagEnd] }
func (e *entry) public() string { return e.text[e.labelEnd:] }

func (e *entry) object(slot hsm.Slot) (hsm.Object, error) {
	public, err := decodePublic(e.keyType, []byte(e.public()))
	if err != nil {
		return hsm.Object{}, err
	}
	attributes := hsm.Attributes{Label: e.text[e.tagEnd:e.labelEnd], Tag: append([]byte(nil), e.tag()...)}
	return hsm.Object{Slot: slot, Type: e.keyType, Public: public, Attributes: attributes}, nil
}

// tagIndex finds slots by the beginnings of their tags. An item has 32 bits of their hash, and then the slot.
type tagIndex struct {
	seed  maphash.Seed
	items *btree.BTreeG[uint64]
}

func newTagIndex() tagIndex { return tagIndex{maphash.MakeSeed(), btree.NewOrderedG[uint64](32)} }

func (x tagIndex) item(tag string, slot hsm.Slot) uint64 {
	return maphash.String(x.seed, tag[:min(len(tag), hsm.TagKeySize)])<<32 | uint64(slot)
}

// keep puts a key's entry into a slot that is empty. Callers hold mu.
func (d *Device) keep(slot hsm.Slot, e *entry) {
	d.entries[slot] = e
	d.tags.items.ReplaceOrInsert(d.tags.item(e.tag(), slot))
	d.used += int64(e.at.length)
}

// forget removes a slot's key from memory. Callers hold mu.
func (d *Device) forget(slot hsm.Slot) {
	e := d.entries[slot]
	d.used -= int64(e.at.length)
	e.key.Store(nil)
	d.tags.items.Delete(d.tags.item(e.tag(), slot))
	delete(d.entries, slot)
}

// forgetAll removes all keys from memory. Callers hold mu.
func (d *Device) forgetAll() {
	d.entries, d.tags, d.cache, d.used = map[hsm.Slot]*entry{}, newTagIndex(), &cache{}, 0
}

var _ hsm.Searcher = (*Device)(nil)

// List returns every key, in slot order.
func (d *Device) List(ctx context.Context) ([]hsm.Object, error) {
	return d.Select(ctx, func(hsm.Summary) bool { return true })
}

// Select implements [hsm.Searcher]. Other calls do not wait for wants.
func (d *Device) Select(ctx context.Context, wants func(hsm.Summary) bool) ([]hsm.Object, error) {
	entries, err := d.listed(ctx, func() map[hsm.Slot]*entry { return maps.Clone(d.entries) })
	if err != nil {
		return nil, err
	}
	var text []byte
	for slot, e := range entries {
		text = append(text[:0], e.text...)
		summary := hsm.Summary{Slot: slot, Type: e.keyType, Tag: text[:e.tagEnd]}
		if e.keyType.Family() != hsm.FamilyRSA {
			summary.Public = text[e.labelEnd:]
		}
		if !wants(summary) {
			delete(entries, slot)
		}
	}
	return d.objects(entries)
}

// Find implements [hsm.Searcher].
func (d *Device) Find(ctx context.Context, tag [hsm.TagKeySize]byte) ([]hsm.Object, error) {
	entries, err := d.listed(ctx, func() map[hsm.Slot]*entry {
		found, wanted := map[hsm.Slot]*entry{}, string(tag[:])
		d.tags.items.AscendRange(d.tags.item(wanted, 0), d.tags.item(wanted, MaxSlots+1), func(item uint64) bool {
			if slot := hsm.Slot(uint32(item)); strings.HasPrefix(d.entries[slot].tag(), wanted) {
				found[slot] = d.entries[slot]
			}
			return true
		})
		return found
	})
	if err != nil {
		return nil, err
	}
	return d.objects(entries)
}

// listed calls choose with mu held, if the device may be listed.
func (d *Device) listed(ctx context.Context, choose func() map[hsm.Slot]*entry) (map[hsm.Slot]*entry, error) {
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	d.mu.RLock()
	defer d.mu.RUnlock()
	if err := d.ready("list"); err != nil {
		return nil, err
	}
	return choose(), nil
}

// objects returns the keys of these entries in slot order.
func (d *Device) objects(entries map[hsm.Slot]*entry) ([]hsm.Object, error) {
	objects := make([]hsm.Object, 0, len(entries))
	for _, slot := range slices.Sorted(maps.Keys(entries)) {
		object, err := entries[slot].object(slot)
		if err != nil {
			return nil, d.fail("list", hsm.ErrStorage, "a key's record does not parse")
		}
		objects = append(objects, object)
	}
	return objects, nil
}
