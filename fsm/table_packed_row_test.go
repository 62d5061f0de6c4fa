package fsm

import (
	"bytes"
	"math/rand/v2"
	"reflect"
	"testing"

	"github.com/keycustodian/keycustodian/dkek"
)

// usualRows have all fields that unpack reads, and numbers of all sizes.
func usualRows() []row {
	material := Material{Public: []byte("public"), Blob: make([]byte, 300), BlobKind: "kind", KCV: dkek.KCV{1}, Maker: dkek.NodeID{2},
		Serial: "é", Incarnation: 24}
	return []row{
		&Key{ID: KeyID{1}, Name: "k", Type: "aes-256", Usage: Encrypt, Created: 1 << 40, Newest: 1},
		&Key{Name: "all", Labels: []Label{{"a", ""}, {"b", "c"}}, Policy: KeyPolicy{Copies: 2, Clients: []dkek.Fingerprint{{3}}},
			Newest: 256, Reserved: 1 << 16},
		&Key{Name: "ca", Recorded: true},
		&Version{Key: KeyID{1}, N: 1, State: Enabled, Request: RequestID{4}, Created: 1 << 32, Material: material},
		&Version{N: 255, State: Disabled, Material: Material{Check: []byte{5}}, Imported: &Imported{dkek.Hash{6}, []byte{7}, []byte{8}, 9}},
		&Coverage{Key: KeyID{1}, N: 23, Holdings: []Holding{{dkek.NodeID{1}, 1<<32 - 1}, {dkek.NodeID{2}, 1<<64 - 1}}},
		&Coverage{Holdings: []Holding{{}}},
		&Version{Former: &FormerBlob{KCV: dkek.KCV{1}, Blob: []byte{2}}, Born: dkek.KCV{3}},
		&requestRow{ID: RequestID{1}, Index: 300, Content: [8]byte{2}, Value: Value{Number: 1}},
		&requestRow{},
	}
}

func encodedRow(t testing.TB, r row) []byte {
	encoded, err := marshalCanonical(r)
	if err != nil {
		t.Fatal(err)
	}
	return encoded
}

// agree checks that unpack reads only what unmarshal reads, and as the same row.
func agree(t *testing.T, table Table, encoded []byte) (read bool) {
	t.Helper()
	got := newRow(table)
	if !unpackRow(encoded, got, copyBytes) {
		return false
	}
	if want := newRow(table); unmarshalCanonical(encoded, want) != nil || !reflect.DeepEqual(got, want) {
		t.Fatalf("%x: unpack gives %+v, and unmarshal %+v, %v", encoded, got, want, unmarshalCanonical(encoded, want))
	}
	return true
}

func TestUnpackAgreesWithUnmarshal(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 2))
	for _, r := range usualRows() {
		encoded := encodedRow(t, r)
		if !agree(t, r.table(), encoded) {
			t.Errorf("%+v is not read", r)
		}
		for at := range encoded {
			agree(t, r.table(), encoded[:at])
			for range 40 {
				b := []byte{byte(random.IntN(256))}
				agree(t, r.table(), bytes.Join([][]byte{encoded[:at], encoded[at+1:]}, b))
				agree(t, r.table(), bytes.Join([][]byte{encoded[:at], encoded[at:]}, b))
			}
			if major, small := encoded[at]&0xe0, encoded[at]&31; small < 24 { // a longer form of the same number
				for _, longer := range [][]byte{{major | 24, small}, {major | 25, 0, small}, {major | 26, 0, 0, 0, small}} {
					agree(t, r.table(), bytes.Join([][]byte{encoded[:at], encoded[at+1:]}, longer))
				}
			}
		}
		agree(t, r.table(), append(encoded, 0))
	}
}

func TestUnpackLeavesNothingOfTheRowBefore(t *testing.T) {
	for _, want := range usualRows() {
		for _, spare := range usualRows() {
			if spare.table() != want.table() {
				continue
			}
			if !unpackRow(encodedRow(t, want), spare, aliasBytes) || !reflect.DeepEqual(spare, want) {
				t.Errorf("got %+v, want %+v", spare, want)
			}
		}
	}
}

// A row that a caller keeps would otherwise keep a page in memory, with the blobs of other keys.
func TestARowSharesNoMemoryWithItsPage(t *testing.T) {
	for _, want := range usualRows() {
		x := storedRow{packed: encodedRow(t, want)}
		got := x.load(want.table())
		if clear(x.packed); !reflect.DeepEqual(got, want) {
			t.Errorf("got %+v, want %+v", got, want)
		}
	}
}

func FuzzUnpack(f *testing.F) {
	for _, r := range usualRows() {
		f.Add(uint8(r.table()), encodedRow(f, r))
	}
	f.Fuzz(func(t *testing.T, table uint8, encoded []byte) { agree(t, Table(table), encoded) })
}
