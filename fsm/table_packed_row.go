package fsm

import (
	"bytes"
	"math"
	"slices"
	"unicode/utf8"

	"github.com/keycustodian/keycustodian/dkek"
)

// unpackRow decodes a row of the large tables, ten times as fast as unmarshal. The state keeps the rows that it
// accepts as their encoding: see DESIGN.md.
//
// It accepts only what unmarshal accepts, and gives the same row. It returns false for everything else,
// also for fields that few rows have. So a new field needs no change here.
//
// It overwrites into, and reuses its memory where it can. Strings never share memory with encoded.
func unpackRow(encoded []byte, into row, mode bytesMode) bool {
	u := rowUnpacker{data: encoded, mode: mode}
	switch r := into.(type) {
	case *Key:
		u.readKey(r)
	case *Version:
		u.readVersion(r)
	case *Coverage:
		u.readCoverage(r)
	case *requestRow:
		u.readRequestRow(r)
	default:
		return false
	}
	return !u.failed && u.pos == len(encoded)
}

// bytesMode says whether the byte slices of a row are copies, or parts of its encoding.
type bytesMode bool

const (
	copyBytes  bytesMode = false
	aliasBytes bytesMode = true
)

func (u *rowUnpacker) readKey(k *Key) {
	*k = Key{Type: k.Type}
	f := u.beginMap()
	u.requireField(&f, 1).readFixedBytes(k.ID[:])
	u.requireField(&f, 2).readText(&k.Name)
	u.requireField(&f, 3).readText((*string)(&k.Type))
	k.Usage = Verbs(u.requireField(&f, 4).readUint(0, math.MaxUint32))
	if u.acceptField(&f, 5) {
		k.Labels = make([]Label, u.readArrayLen(1))
		for i := range k.Labels {
			label := u.beginMap()
			u.requireField(&label, 1).readText(&k.Labels[i].Key)
			u.requireField(&label, 2).readText(&k.Labels[i].Value)
			u.endMap(label)
		}
	}
	policy := u.requireField(&f, 6).beginMap()
	if u.acceptField(&policy, 1) {
		k.Policy.Copies = int(u.readUint(1, math.MaxInt32))
	}
	if u.acceptField(&policy, 2) {
		k.Policy.Clients = make([]dkek.Fingerprint, u.readArrayLen(1))
		for i := range k.Policy.Clients {
			u.readFixedBytes(k.Policy.Clients[i][:])
		}
	}
	u.endMap(policy)
	k.Created = int64(u.requireField(&f, 8).readUint(0, math.MaxInt64))
	k.Newest = u.requireField(&f, 9).readUint(0, math.MaxUint64)
	if u.acceptField(&f, 10) {
		k.Reserved = u.readUint(1, math.MaxUint64)
	}
	u.endMap(f)
}

func (u *rowUnpacker) readVersion(v *Version) {
	*v = Version{Material: Material{BlobKind: v.Material.BlobKind, Serial: v.Material.Serial}}
	f := u.beginMap()
	u.requireField(&f, 1).readFixedBytes(v.Key[:])
	v.N = u.requireField(&f, 2).readUint(0, math.MaxUint64)
	v.State = VersionState(u.requireField(&f, 3).readUint(0, math.MaxUint8))
	u.requireField(&f, 4).readFixedBytes(v.Request[:])
	v.Created = int64(u.requireField(&f, 5).readUint(0, math.MaxInt64))
	u.requireField(&f, 8).readMaterial(&v.Material)
	if u.acceptField(&f, 9) {
		v.Imported = new(Imported)
		imported := u.beginMap()
		u.requireField(&imported, 1).readFixedBytes(v.Imported.Source[:])
		v.Imported.Mark, v.Imported.Wrapped = u.readOptionalBytes(&imported, 2), u.readOptionalBytes(&imported, 3)
		u.endMap(imported)
	}
	if u.acceptField(&f, 14) {
		v.Former = new(FormerBlob)
		former := u.beginMap()
		u.requireField(&former, 1).readFixedBytes(v.Former.KCV[:])
		v.Former.Blob = u.readOptionalBytes(&former, 2)
		u.require(v.Former.Blob != nil)
		u.endMap(former)
	}
	if u.acceptField(&f, 15) {
		u.readFixedBytes(v.Born[:])
		u.require(v.Born != dkek.KCV{})
	}
	u.endMap(f)
}

// cloneUnpacked returns a copy of a version that was unpacked with aliasBytes, for a caller that may keep it.
func (v *Version) cloneUnpacked() *Version {
	own := *v
	m := &own.Material
	m.Public, m.Blob, m.Check = bytes.Clone(m.Public), bytes.Clone(m.Blob), bytes.Clone(m.Check)
	if v.Imported != nil {
		own.Imported = new(*v.Imported)
		own.Imported.Mark, own.Imported.Wrapped = bytes.Clone(v.Imported.Mark), bytes.Clone(v.Imported.Wrapped)
	}
	if v.Former != nil {
		own.Former = new(*v.Former)
		own.Former.Blob = bytes.Clone(v.Former.Blob)
	}
	return &own
}

func (u *rowUnpacker) readMaterial(m *Material) {
	f := u.beginMap()
	m.Public, m.Blob = u.readOptionalBytes(&f, 1), u.readOptionalBytes(&f, 2)
	u.requireField(&f, 3).readText(&m.BlobKind)
	m.Check = u.readOptionalBytes(&f, 4)
	u.requireField(&f, 5).readFixedBytes(m.KCV[:])
	u.requireField(&f, 6).readFixedBytes(m.Maker[:])
	u.requireField(&f, 7).readText(&m.Serial)
	m.Incarnation = u.requireField(&f, 8).readUint(0, math.MaxUint64)
	u.endMap(f)
}

func (u *rowUnpacker) readCoverage(c *Coverage) {
	f := u.beginMap()
	u.requireField(&f, 1).readFixedBytes(c.Key[:])
	c.N = u.requireField(&f, 2).readUint(0, math.MaxUint64)
	n := int(u.requireField(&f, 3).readArrayLen(1))
	c.Holdings = slices.Grow(c.Holdings[:0], n)[:n]
	for i := range c.Holdings {
		holding := u.beginMap()
		u.requireField(&holding, 1).readFixedBytes(c.Holdings[i].Node[:])
		c.Holdings[i].Index = u.requireField(&holding, 2).readUint(0, math.MaxUint64)
		u.endMap(holding)
	}
	u.endMap(f)
}

// readRequestRow reads no refusal, since the hash of one is not that of its encoding.
func (u *rowUnpacker) readRequestRow(r *requestRow) {
	*r = requestRow{}
	f := u.beginMap()
	u.requireField(&f, 1).readFixedBytes(r.ID[:])
	r.Index = u.requireField(&f, 2).readUint(0, math.MaxUint64)
	u.requireField(&f, 3).readFixedBytes(r.Content[:])
	value := u.requireField(&f, 6).beginMap()
	if u.acceptField(&value, 1) {
		r.Value.Number = u.readUint(1, math.MaxUint64)
	}
	u.endMap(value)
	u.endMap(f)
}

// rowUnpacker reads CBOR in core deterministic form (RFC 8949, 4.2.1). After a failure its results mean nothing.
type rowUnpacker struct {
	data   []byte
	pos    int
	mode   bytesMode
	failed bool
}

// The major types of CBOR.
const (
	cborUint  = 0
	cborBytes = 2
	cborText  = 3
	cborArray = 4
	cborMap   = 5
)

func (u *rowUnpacker) require(ok bool) {
	if !ok {
		u.pos, u.failed = len(u.data), true
	}
}

func (u *rowUnpacker) consume(n uint64) []byte {
	if n > uint64(len(u.data)-u.pos) {
		u.require(false)
		return nil
	}
	u.pos += int(n)
	return u.data[u.pos-int(n) : u.pos]
}

// readHead reads the number with which an item begins. It must have its shortest form.
func (u *rowUnpacker) readHead(major byte) (n uint64) {
	first := u.consume(1)
	if u.require(first != nil && first[0]>>5 == major && first[0]&31 <= 27); u.failed {
		return 0
	}
	if first[0]&31 < 24 {
		return uint64(first[0] & 31)
	}
	size := uint64(1) << (first[0]&31 - 24)
	for _, b := range u.consume(size) {
		n = n<<8 | uint64(b)
	}
	u.require(n >= 24 && n>>(size/2*8) != 0)
	return n
}

func (u *rowUnpacker) readUint(least, most uint64) uint64 {
	n := u.readHead(cborUint)
	u.require(least <= n && n <= most)
	return n
}

// readArrayLen reads how many items a list has.
func (u *rowUnpacker) readArrayLen(least uint64) uint64 {
	n := u.readHead(cborArray)
	if u.require(least <= n && n <= math.MaxUint8); u.failed {
		return 0
	}
	return n
}

func (u *rowUnpacker) readText(to *string) {
	s := u.consume(u.readHead(cborText))
	if u.require(utf8.Valid(s)); *to != string(s) {
		*to = string(s)
	}
}

func (u *rowUnpacker) readFixedBytes(to []byte) {
	s := u.consume(u.readHead(cborBytes))
	u.require(len(s) == len(to))
	copy(to, s)
}

func (u *rowUnpacker) readOptionalBytes(f *fieldsLeft, field byte) []byte {
	if !u.acceptField(f, field) {
		return nil
	}
	s := u.consume(u.readHead(cborBytes))
	if u.require(len(s) > 0); u.mode == aliasBytes {
		return s
	}
	return bytes.Clone(s)
}

// fieldsLeft is how many fields of a map are not read yet.
type fieldsLeft uint64

func (u *rowUnpacker) beginMap() fieldsLeft { return fieldsLeft(u.readHead(cborMap)) }

// acceptField reads the number of a field, which is below 24, if that field comes next.
func (u *rowUnpacker) acceptField(f *fieldsLeft, field byte) bool {
	if *f == 0 || u.pos == len(u.data) || u.data[u.pos] != field {
		return false
	}
	*f, u.pos = *f-1, u.pos+1
	return true
}

func (u *rowUnpacker) requireField(f *fieldsLeft, field byte) *rowUnpacker {
	u.require(u.acceptField(f, field))
	return u
}

func (u *rowUnpacker) endMap(f fieldsLeft) { u.require(f == 0) }
