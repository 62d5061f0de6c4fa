package fsm

import (
	"math"
	"unicode/utf8"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/hsm"
)

// unpack decodes a row of the tables that have a row for each key, ten times as fast as unmarshal. The
// state keeps the rows that it accepts as their encoding: see DESIGN.md.
//
// It accepts only what unmarshal accepts, and gives the same row. It returns nil for everything else,
// also for fields that few rows have. So a new field needs no change here.
func unpack(table Table, encoded string) (r row) {
	u := unpacker{rest: encoded}
	switch table {
	case TableKeys:
		r = u.key()
	case TableVersions:
		r = u.version()
	case TableCoverage:
		r = u.coverage()
	}
	if u.failed || u.rest != "" {
		return nil
	}
	return r
}

// isPacked reports whether unpack reads rows of a table.
func isPacked(table Table) bool {
	return table == TableKeys || table == TableVersions || table == TableCoverage
}

func (u *unpacker) key() *Key {
	k, f := new(Key), u.fields()
	u.need(&f, 1).array(k.ID[:])
	k.Name = u.need(&f, 2).text()
	k.Type = hsm.KeyType(u.need(&f, 3).text())
	k.Usage = Verbs(u.need(&f, 4).number(0, math.MaxUint32))
	if u.has(&f, 5) {
		k.Labels = make([]Label, u.length(1))
		for i := range k.Labels {
			label := u.fields()
			k.Labels[i] = Label{u.need(&label, 1).text(), u.need(&label, 2).text()}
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
	return k
}

func (u *unpacker) version() *Version {
	v, f := new(Version), u.fields()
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
	return v
}

func (u *unpacker) material(m *Material) {
	f := u.fields()
	m.Public, m.Blob = u.optionalBytes(&f, 1), u.optionalBytes(&f, 2)
	m.BlobKind = u.need(&f, 3).text()
	m.Check = u.optionalBytes(&f, 4)
	u.need(&f, 5).array(m.KCV[:])
	u.need(&f, 6).array(m.Maker[:])
	m.Serial = u.need(&f, 7).text()
	m.Incarnation = u.need(&f, 8).number(0, math.MaxUint64)
	u.end(f)
}

func (u *unpacker) coverage() *Coverage {
	c, f := new(Coverage), u.fields()
	u.need(&f, 1).array(c.Key[:])
	c.N = u.need(&f, 2).number(0, math.MaxUint64)
	c.Holds = make([]Holding, u.need(&f, 3).length(0))
	for i := range c.Holds {
		holding := u.fields()
		u.need(&holding, 1).array(c.Holds[i].Node[:])
		c.Holds[i].Index = u.need(&holding, 2).number(0, math.MaxUint64)
		u.end(holding)
	}
	u.end(f)
	return c
}

// unpacker reads CBOR in core deterministic form (RFC 8949, 4.2.1). After a failure its results mean nothing.
type unpacker struct {
	rest   string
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
		u.rest, u.failed = "", true
	}
}

func (u *unpacker) take(n uint64) (s string) {
	if u.want(n <= uint64(len(u.rest))); !u.failed {
		s, u.rest = u.rest[:n], u.rest[n:]
	}
	return s
}

// head reads the number with which an item begins. It must have its shortest form.
func (u *unpacker) head(major byte) (n uint64) {
	first := u.take(1)
	if u.want(first != "" && first[0]>>5 == major && first[0]&31 <= 27); u.failed {
		return 0
	}
	if first[0]&31 < 24 {
		return uint64(first[0] & 31)
	}
	size := uint64(1) << (first[0]&31 - 24)
	for _, b := range []byte(u.take(size)) {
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

func (u *unpacker) text() string {
	s := u.take(u.head(cborText))
	u.want(utf8.ValidString(s))
	return s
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
	u.want(s != "")
	return []byte(s)
}

// fieldsLeft is how many fields of a map are not read yet.
type fieldsLeft uint64

func (u *unpacker) fields() fieldsLeft { return fieldsLeft(u.head(cborMap)) }

// has reads the number of a field, which is below 24, if that field comes next.
func (u *unpacker) has(f *fieldsLeft, field byte) bool {
	if *f == 0 || u.rest == "" || u.rest[0] != field {
		return false
	}
	*f, u.rest = *f-1, u.rest[1:]
	return true
}

func (u *unpacker) need(f *fieldsLeft, field byte) *unpacker {
	u.want(u.has(f, field))
	return u
}

func (u *unpacker) end(f fieldsLeft) { u.want(f == 0) }
