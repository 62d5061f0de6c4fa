package fsm

import (
	"bytes"
	"math"
	"slices"
	"unicode/utf8"

	"github.com/keycustodian/keycustodian/dkek"
)

// unpack decodes a row of the large tables, ten times as fast as unmarshal. The state keeps the rows that it
// accepts as their encoding: see DESIGN.md.
//
// It accepts only what unmarshal accepts, and gives the same row. It returns false for everything else,
// also for fields that few rows have. So a new field needs no change here.
//
// It overwrites into, and reuses its memory where it can. Strings never share memory with encoded.
func unpack(encoded []byte, into row, mode bytesMode) bool {
	u := unpacker{data: encoded, mode: mode}
	switch r := into.(type) {
	case *Key:
		u.key(r)
	case *Version:
		u.version(r)
	case *Coverage:
		u.coverage(r)
	case *request:
		u.request(r)
	default:
		return false
	}
	return !u.failed && u.at == len(encoded)
}

// bytesMode says whether the byte slices of a row are copies, or parts of its encoding.
type bytesMode bool

const (
	copyBytes  bytesMode = false
	shareBytes bytesMode = true
)

func (u *unpacker) key(k *Key) {
	*k = Key{Type: k.Type}
	f := u.fields()
	u.need(&f, 1).array(k.ID[:])
	u.need(&f, 2).text(&k.Name)
	u.need(&f, 3).text((*string)(&k.Type))
	k.Usage = Verbs(u.need(&f, 4).number(0, math.MaxUint32))
	if u.has(&f, 5) {
		k.Labels = make([]Label, u.length(1))
		for i := range k.Labels {
			label := u.fields()
			u.need(&label, 1).text(&k.Labels[i].Key)
			u.need(&label, 2).text(&k.Labels[i].Value)
			u.end(label)
		}
	}
	policy := u.need(&f, 6).fields()
	if u.has(&policy, 1) {
		k.Policy.Copies = int(u.number(1, math.MaxInt32))
	}
	if u.has(&policy, 2) {
		k.Policy.Clients = make([]dkek.Fingerprint, u.length(1))
		for i := range k.Policy.Clients {
			u.array(k.Policy.Clients[i][:])
		}
	}
	u.end(policy)
	k.Created = int64(u.need(&f, 8).number(0, math.MaxInt64))
	k.Newest = u.need(&f, 9).number(0, math.MaxUint64)
	if u.has(&f, 10) {
		k.Reserved = u.number(1, math.MaxUint64)
	}
	u.end(f)
}

func (u *unpacker) version(v *Version) {
	*v = Version{Material: Material{BlobKind: v.Material.BlobKind, Serial: v.Material.Serial}}
	f := u.fields()
	u.need(&f, 1).array(v.Key[:])
	v.N = u.need(&f, 2).number(0, math.MaxUint64)
	v.State = VersionState(u.need(&f, 3).number(0, math.MaxUint8))
	u.need(&f, 4).array(v.Request[:])
	v.Created = int64(u.need(&f, 5).number(0, math.MaxInt64))
	u.need(&f, 8).material(&v.Material)
	if u.has(&f, 9) {
		v.Imported = new(Imported)
		imported := u.fields()
		u.need(&imported, 1).array(v.Imported.Source[:])
		v.Imported.Mark, v.Imported.Wrapped = u.optionalBytes(&imported, 2), u.optionalBytes(&imported, 3)
		u.end(imported)
	}
	if u.has(&f, 14) {
		v.Former = new(FormerBlob)
		former := u.fields()
		u.need(&former, 1).array(v.Former.KCV[:])
		v.Former.Blob = u.optionalBytes(&former, 2)
		u.want(v.Former.Blob != nil)
		u.end(former)
	}
	if u.has(&f, 15) {
		u.array(v.Born[:])
		u.want(v.Born != dkek.KCV{})
	}
	u.end(f)
}

// unshared returns a copy of a version that was unpacked with shareBytes, for a caller that may keep it.
func (v *Version) unshared() *Version {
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

func (u *unpacker) material(m *Material) {
	f := u.fields()
	m.Public, m.Blob = u.optionalBytes(&f, 1), u.optionalBytes(&f, 2)
	u.need(&f, 3).text(&m.BlobKind)
	m.Check = u.optionalBytes(&f, 4)
	u.need(&f, 5).array(m.KCV[:])
	u.need(&f, 6).array(m.Maker[:])
	u.need(&f, 7).text(&m.Serial)
	m.Incarnation = u.need(&f, 8).number(0, math.MaxUint64)
	u.end(f)
}

func (u *unpacker) coverage(c *Coverage) {
	f := u.fields()
	u.need(&f, 1).array(c.Key[:])
	c.N = u.need(&f, 2).number(0, math.MaxUint64)
	n := int(u.need(&f, 3).length(1))
	c.Holds = slices.Grow(c.Holds[:0], n)[:n]
	for i := range c.Holds {
		holding := u.fields()
		u.need(&holding, 1).array(c.Holds[i].Node[:])
		c.Holds[i].Index = u.need(&holding, 2).number(0, math.MaxUint64)
		u.end(holding)
	}
	u.end(f)
}

// request reads no refusal, since the hash of one is not that of its encoding.
func (u *unpacker) request(r *request) {
	*r = request{}
	f := u.fields()
	u.need(&f, 1).array(r.ID[:])
	r.Index = u.need(&f, 2).number(0, math.MaxUint64)
	u.need(&f, 3).array(r.Content[:])
	value := u.need(&f, 6).fields()
	if u.has(&value, 1) {
		r.Value.Number = u.number(1, math.MaxUint64)
	}
	u.end(value)
	u.end(f)
}

// unpacker reads CBOR in core deterministic form (RFC 8949, 4.2.1). After a failure its results mean nothing.
type unpacker struct {
	data   []byte
	at     int
	mode   bytesMode
	failed bool
}

// The major types of CBOR.
const (
	cborNumber = 0
	cborBytes  = 2
	cborText   = 3
	cborList   = 4
	cborMap    = 5
)

func (u *unpacker) want(ok bool) {
	if !ok {
		u.at, u.failed = len(u.data), true
	}
}

func (u *unpacker) take(n uint64) []byte {
	if n > uint64(len(u.data)-u.at) {
		u.want(false)
		return nil
	}
	u.at += int(n)
	return u.data[u.at-int(n) : u.at]
}

// head reads the number with which an item begins. It must have its shortest form.
func (u *unpacker) head(major byte) (n uint64) {
	first := u.take(1)
	if u.want(first != nil && first[0]>>5 == major && first[0]&31 <= 27); u.failed {
		return 0
	}
	if first[0]&31 < 24 {
		return uint64(first[0] & 31)
	}
	size := uint64(1) << (first[0]&31 - 24)
	for _, b := range u.take(size) {
		n = n<<8 | uint64(b)
	}
	u.want(n >= 24 && n>>(size/2*8) != 0)
	return n
}

func (u *unpacker) number(least, most uint64) uint64 {
	n := u.head(cborNumber)
	u.want(least <= n && n <= most)
	return n
}

// length reads how many items a list has.
func (u *unpacker) length(least uint64) uint64 {
	n := u.head(cborList)
	if u.want(least <= n && n <= math.MaxUint8); u.failed {
		return 0
	}
	return n
}

func (u *unpacker) text(to *string) {
	s := u.take(u.head(cborText))
	if u.want(utf8.Valid(s)); *to != string(s) {
		*to = string(s)
	}
}

func (u *unpacker) array(to []byte) {
	s := u.take(u.head(cborBytes))
	u.want(len(s) == len(to))
	copy(to, s)
}

func (u *unpacker) optionalBytes(f *fieldsLeft, field byte) []byte {
	if !u.has(f, field) {
		return nil
	}
	s := u.take(u.head(cborBytes))
	if u.want(len(s) > 0); u.mode == shareBytes {
		return s
	}
	return bytes.Clone(s)
}

// fieldsLeft is how many fields of a map are not read yet.
type fieldsLeft uint64

func (u *unpacker) fields() fieldsLeft { return fieldsLeft(u.head(cborMap)) }

// has reads the number of a field, which is below 24, if that field comes next.
func (u *unpacker) has(f *fieldsLeft, field byte) bool {
	if *f == 0 || u.at == len(u.data) || u.data[u.at] != field {
		return false
	}
	*f, u.at = *f-1, u.at+1
	return true
}

func (u *unpacker) need(f *fieldsLeft, field byte) *unpacker {
	u.want(u.has(f, field))
	return u
}

func (u *unpacker) end(f fieldsLeft) { u.want(f == 0) }
