package fsm

import (
	"bytes"
	"math"
	"slices"
	"unicode/utf8"

	"github.com/keycustodian/keycustodian/dkek"
)

// This file contains a fast CBOR decoder for the rows of the largest tables: keys, key versions,
// coverage (which devices hold each version) and request results. To save memory and garbage
// collection work, most of these rows are stored packed, that is, as their CBOR encoding (see
// [storedRow]). They are decoded on every read, and the CBOR library would take about ten times as
// long for that.
//
// A row is a CBOR map from field numbers to values, in ascending order of the numbers. The field
// numbers in this file are those in the cbor tags of the row types. The decoder knows only the
// common fields. It rejects a row that has any other field, and that row is then stored decoded. A
// new field therefore needs no change here.
//
// The decoder accepts only the canonical encoding, which is exactly what the encoder writes. The
// encoder omits an optional field that is zero or empty, so an optional field that is present must
// be non-zero. Such fields are therefore read with readNonZeroUint, readArrayLen or readOptionalBytes.
//
// The methods that read a row return no errors. They record a failure in the [rowUnpacker] instead.

// unpackRow decodes encoded into dst, and reports whether it succeeded. It accepts a subset of what
// the general decoder [unmarshalCanonical] accepts, and produces the same row.
//
// unpackRow overwrites dst, possibly even if it fails, and reuses the memory of dst where it can.
// mode determines whether byte slices in dst alias encoded. Strings never do.
func unpackRow(encoded []byte, dst row, mode bytesMode) bool {
	u := rowUnpacker{data: encoded, mode: mode}
	switch r := dst.(type) {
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

// A bytesMode specifies whether the byte slices of an unpacked row are copies or alias its encoding.
type bytesMode bool

const (
	copyBytes  bytesMode = false
	aliasBytes bytesMode = true
)

func (u *rowUnpacker) readKey(k *Key) {
	// Consecutive rows often have the same type. Retaining the string lets readText reuse it.
	*k = Key{Type: k.Type}

	fields := u.beginMap()
	u.requireField(&fields, 1).readFixedBytes(k.ID[:])
	u.requireField(&fields, 2).readText(&k.Name)
	u.requireField(&fields, 3).readText((*string)(&k.Type))
	k.Usage = Verbs(u.requireField(&fields, 4).readUint(math.MaxUint32))
	if u.acceptField(&fields, 5) {
		k.Labels = make([]Label, u.readArrayLen())
		for i := range k.Labels {
			labelFields := u.beginMap()
			u.requireField(&labelFields, 1).readText(&k.Labels[i].Key)
			u.requireField(&labelFields, 2).readText(&k.Labels[i].Value)
			u.endMap(labelFields)
		}
	}

	policyFields := u.requireField(&fields, 6).beginMap()
	if u.acceptField(&policyFields, 1) {
		k.Policy.Copies = int(u.readNonZeroUint(math.MaxInt32))
	}
	if u.acceptField(&policyFields, 2) {
		k.Policy.Clients = make([]dkek.Fingerprint, u.readArrayLen())
		for i := range k.Policy.Clients {
			u.readFixedBytes(k.Policy.Clients[i][:])
		}
	}
	u.endMap(policyFields)

	k.Created = int64(u.requireField(&fields, 8).readUint(math.MaxInt64))
	k.Newest = u.requireField(&fields, 9).readUint(math.MaxUint64)
	if u.acceptField(&fields, 10) {
		k.Reserved = u.readNonZeroUint(math.MaxUint64)
	}
	if k.Recorded = u.acceptField(&fields, 11); k.Recorded {
		const cborTrue = "\xf5"
		u.require(string(u.consume(1)) == cborTrue)
	}
	u.endMap(fields)
}

func (u *rowUnpacker) readVersion(v *Version) {
	// As in readKey, retain the strings that readText is likely to reuse.
	*v = Version{Material: Material{BlobKind: v.Material.BlobKind, Serial: v.Material.Serial}}

	fields := u.beginMap()
	u.requireField(&fields, 1).readFixedBytes(v.Key[:])
	v.N = u.requireField(&fields, 2).readUint(math.MaxUint64)
	v.State = VersionState(u.requireField(&fields, 3).readUint(math.MaxUint8))
	u.requireField(&fields, 4).readFixedBytes(v.Request[:])
	v.Created = int64(u.requireField(&fields, 5).readUint(math.MaxInt64))
	u.requireField(&fields, 8).readMaterial(&v.Material)

	if u.acceptField(&fields, 9) {
		v.Imported = new(Imported)
		importedFields := u.beginMap()
		u.requireField(&importedFields, 1).readFixedBytes(v.Imported.Source[:])
		v.Imported.Mark = u.readOptionalBytes(&importedFields, 2)
		v.Imported.Wrapped = u.readOptionalBytes(&importedFields, 3)
		if u.acceptField(&importedFields, 4) {
			v.Imported.Created = int64(u.readNonZeroUint(math.MaxInt64))
		}
		u.endMap(importedFields)
	}
	if u.acceptField(&fields, 14) { // the wrapped key from before a rekey
		v.Former = new(FormerBlob)
		formerFields := u.beginMap()
		u.requireField(&formerFields, 1).readFixedBytes(v.Former.KCV[:])
		v.Former.Blob = u.requireField(&formerFields, 2).readBytes()
		u.endMap(formerFields)
	}
	if u.acceptField(&fields, 15) { // the check value of the first DKEK that wrapped the version
		u.readFixedBytes(v.Born[:])
		u.require(v.Born != dkek.KCV{})
	}
	u.endMap(fields)
}

// cloneUnpacked returns a copy of v that has its own byte slices. It lets a caller retain a version
// that was unpacked with aliasBytes.
func (v *Version) cloneUnpacked() *Version {
	clone := *v
	m := &clone.Material
	m.Public, m.Blob, m.Check = bytes.Clone(m.Public), bytes.Clone(m.Blob), bytes.Clone(m.Check)
	if v.Imported != nil {
		clone.Imported = new(*v.Imported)
		clone.Imported.Mark, clone.Imported.Wrapped = bytes.Clone(v.Imported.Mark), bytes.Clone(v.Imported.Wrapped)
	}
	if v.Former != nil {
		clone.Former = new(*v.Former)
		clone.Former.Blob = bytes.Clone(v.Former.Blob)
	}
	return &clone
}

func (u *rowUnpacker) readMaterial(m *Material) {
	fields := u.beginMap()
	m.Public = u.readOptionalBytes(&fields, 1)
	m.Blob = u.readOptionalBytes(&fields, 2)
	u.requireField(&fields, 3).readText(&m.BlobKind)
	m.Check = u.readOptionalBytes(&fields, 4)
	u.requireField(&fields, 5).readFixedBytes(m.KCV[:])
	u.requireField(&fields, 6).readFixedBytes(m.Maker[:])
	u.requireField(&fields, 7).readText(&m.Serial)
	m.Incarnation = u.requireField(&fields, 8).readUint(math.MaxUint64)
	u.endMap(fields)
}

func (u *rowUnpacker) readCoverage(c *Coverage) {
	fields := u.beginMap()
	u.requireField(&fields, 1).readFixedBytes(c.Key[:])
	c.N = u.requireField(&fields, 2).readUint(math.MaxUint64)
	n := int(u.requireField(&fields, 3).readArrayLen())
	c.Holdings = slices.Grow(c.Holdings[:0], n)[:n] // reuses the array if it is large enough
	for i := range c.Holdings {
		holdingFields := u.beginMap()
		u.requireField(&holdingFields, 1).readFixedBytes(c.Holdings[i].Node[:])
		c.Holdings[i].Index = u.requireField(&holdingFields, 2).readUint(math.MaxUint64)
		u.endMap(holdingFields)
	}
	u.endMap(fields)
}

// readRequestRow reads the result of a request, which is recorded so that a retry is not applied twice.
//
// It deliberately fails for a refused request, whose row has an error code and a message (fields 4
// and 5), so that such a row is never packed. The nodes compare their states by a hash of the rows, and
// a packed row is hashed exactly as it is stored. The message of a refusal must be left out of that
// hash, because its wording can vary between builds. See [hashRow].
func (u *rowUnpacker) readRequestRow(r *requestRow) {
	*r = requestRow{}
	fields := u.beginMap()
	u.requireField(&fields, 1).readFixedBytes(r.ID[:])
	r.Index = u.requireField(&fields, 2).readUint(math.MaxUint64)
	u.requireField(&fields, 3).readFixedBytes(r.Content[:])
	valueFields := u.requireField(&fields, 6).beginMap()
	if u.acceptField(&valueFields, 1) {
		r.Value.Number = u.readNonZeroUint(math.MaxUint64)
	}
	u.endMap(valueFields)
	u.endMap(fields)
}

// A rowUnpacker reads CBOR in the core deterministic encoding (RFC 8949, section 4.2.1).
//
// Its methods return no errors. The first mismatch sets failed, and everything that is read from
// then on is meaningless, so the caller needs to check failed only once at the end.
type rowUnpacker struct {
	data   []byte
	pos    int // offset of the next unread byte in data
	mode   bytesMode
	failed bool
}

// The CBOR major types that occur in packed rows (RFC 8949, section 3.1).
const (
	cborUint  = 0
	cborBytes = 2
	cborText  = 3
	cborArray = 4
	cborMap   = 5
)

// require marks the decoding as failed and skips the remaining input, unless ok is true.
func (u *rowUnpacker) require(ok bool) {
	if !ok {
		u.pos = len(u.data)
		u.failed = true
	}
}

// consume returns the next n bytes without copying them. If fewer remain, it fails and returns nil.
func (u *rowUnpacker) consume(n uint64) []byte {
	if n > uint64(len(u.data)-u.pos) {
		u.require(false)
		return nil
	}
	start := u.pos
	u.pos += int(n)
	return u.data[start:u.pos]
}

// readHead reads the head of a data item of the given major type, and returns its argument: the
// value of an integer, or the length of a string, array or map. The argument must be encoded in its
// shortest form.
func (u *rowUnpacker) readHead(major byte) (argument uint64) {
	// The upper three bits of the initial byte are the major type. The lower five bits, the
	// additional information, are either the argument itself or specify its size.
	const (
		oneByteFollows   = 24 // smaller values are the argument itself
		eightBytesFollow = 27 // 25 and 26 stand for two and four bytes
	)
	initial := u.consume(1)
	if u.failed {
		return 0
	}
	majorType, info := initial[0]>>5, initial[0]&0x1f
	u.require(majorType == major && info <= eightBytesFollow)
	if u.failed {
		return 0
	}
	if info < oneByteFollows {
		return uint64(info)
	}

	size := uint64(1) << (info - oneByteFollows)
	for _, b := range u.consume(size) {
		argument = argument<<8 | uint64(b)
	}
	// In the shortest form, the argument fits neither in the initial byte nor in half as many bytes.
	halfSizeInBits := size / 2 * 8
	u.require(argument >= oneByteFollows && argument>>halfSizeInBits != 0)
	return argument
}

// readUint reads an unsigned integer, which must not exceed limit.
func (u *rowUnpacker) readUint(limit uint64) uint64 {
	n := u.readHead(cborUint)
	u.require(n <= limit)
	return n
}

// readNonZeroUint is like readUint, but also fails if the integer is zero.
func (u *rowUnpacker) readNonZeroUint(limit uint64) uint64 {
	n := u.readUint(limit)
	u.require(n != 0)
	return n
}

// readArrayLen reads the length of an array, which must be between 1 and 255. It returns 0 on
// failure, so that the caller can safely allocate that many elements.
func (u *rowUnpacker) readArrayLen() uint64 {
	n := u.readHead(cborArray)
	u.require(1 <= n && n <= math.MaxUint8)
	if u.failed {
		return 0
	}
	return n
}

// readText reads a text string into *dst. It allocates nothing if *dst already has that value.
func (u *rowUnpacker) readText(dst *string) {
	text := u.consume(u.readHead(cborText))
	u.require(utf8.Valid(text))
	if *dst != string(text) {
		*dst = string(text)
	}
}

// readFixedBytes reads a byte string of exactly len(dst) bytes into dst.
func (u *rowUnpacker) readFixedBytes(dst []byte) {
	value := u.consume(u.readHead(cborBytes))
	u.require(len(value) == len(dst))
	copy(dst, value)
}

// readOptionalBytes reads the field with the given number, which must be a non-empty byte string.
// It returns nil if the field is absent.
func (u *rowUnpacker) readOptionalBytes(fields *fieldsLeft, number byte) []byte {
	if !u.acceptField(fields, number) {
		return nil
	}
	return u.readBytes()
}

// readBytes reads a non-empty byte string. u.mode determines whether the result is a copy.
func (u *rowUnpacker) readBytes() []byte {
	value := u.consume(u.readHead(cborBytes))
	u.require(len(value) > 0)
	if u.mode == aliasBytes {
		return value
	}
	return bytes.Clone(value)
}

// fieldsLeft is the number of fields of a CBOR map that have not been read yet.
type fieldsLeft uint64

// beginMap reads the head of a map and returns the number of its fields.
func (u *rowUnpacker) beginMap() fieldsLeft { return fieldsLeft(u.readHead(cborMap)) }

// acceptField reports whether the next field of a map has the given number. If so, it consumes the
// number, and the caller must read the value. The number must be below 24, so that it is encoded as
// a single byte.
func (u *rowUnpacker) acceptField(fields *fieldsLeft, number byte) bool {
	if *fields == 0 || u.pos == len(u.data) || u.data[u.pos] != number {
		return false
	}
	*fields--
	u.pos++
	return true
}

// requireField is like acceptField, but fails if the field is absent. It returns u, so that the
// call that reads the value can be chained.
func (u *rowUnpacker) requireField(fields *fieldsLeft, number byte) *rowUnpacker {
	present := u.acceptField(fields, number)
	u.require(present)
	return u
}

// endMap fails if a map has unread fields, which are fields that this decoder does not know.
func (u *rowUnpacker) endMap(fields fieldsLeft) { u.require(fields == 0) }
