package soft

import (
	"bytes"
	"errors"
	"fmt"
	"reflect"
	"slices"
	"testing"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
)

func TestCompactionDropsTheTextsOfDeletedKeys(t *testing.T) {
	d := NewMemory(Options{})
	prepare(t, d)
	var want []hsm.Object
	for slot, file := hsm.Slot(1), d.log.fileGeneration; d.log.fileGeneration == file; slot++ {
		attributes := hsm.Attributes{Label: fmt.Sprintf("%*d", hsm.MaxLabel, slot)}
		object, err := d.Generate(t.Context(), slot, hsm.AES128, attributes)
		ok(t, err)
		if slot%100 == 0 {
			want = append(want, object)
		} else {
			ok(t, d.Delete(t.Context(), slot))
		}
	}
	if got, err := d.List(t.Context()); err != nil || !reflect.DeepEqual(got, want) || len(d.metadata) != 1 {
		t.Errorf("%v in %d chunks, want %v: %v", got, len(d.metadata), want, err)
	}
}

func TestFindAndSelectAgreeWithList(t *testing.T) {
	d := NewMemory(Options{})
	prepare(t, d)
	one, two := [hsm.TagKeySize]byte{1}, [hsm.TagKeySize]byte{15: 2}
	for i, c := range []struct {
		keyType hsm.KeyType
		tag     []byte
	}{
		{hsm.ECDSAP256, append(one[:], 7)}, {hsm.AES128, one[:]}, {hsm.Ed25519, two[:]}, {hsm.RSA1024, one[:15]}, {hsm.MLDSA44, nil}, {hsm.ECDSAP384, one[:]},
	} {
		_, err := d.Generate(t.Context(), hsm.Slot(i+1), c.keyType, hsm.Attributes{Label: string(c.keyType), Tag: c.tag})
		ok(t, err)
	}
	ok(t, d.Delete(t.Context(), 6))
	all, err := d.List(t.Context())
	ok(t, err)
	for _, tag := range [][hsm.TagKeySize]byte{one, two, {}} {
		want := slices.DeleteFunc(slices.Clone(all), func(o hsm.Object) bool { return !bytes.HasPrefix(o.Tag, tag[:]) })
		if got, err := d.Find(t.Context(), tag); err != nil || !reflect.DeepEqual(got, want) {
			t.Errorf("%x: %v, want %v: %v", tag, got, want, err)
		}
	}
	seen := 0
	got, err := d.Select(t.Context(), func(s hsm.Summary) bool {
		seen++
		o := all[s.Slot-1]
		der, _ := keytype.MarshalPublic(o.Public)
		none := o.Public == nil || o.Type == hsm.RSA1024
		if s.Type != o.Type || !bytes.Equal(s.Tag, o.Tag) || !bytes.HasSuffix(der, s.Public) || none != (len(s.Public) == 0) {
			t.Errorf("the summary of %+v is %+v", o, s)
		}
		return s.Slot > 3
	})
	if err != nil || seen != len(all) || !reflect.DeepEqual(got, all[3:]) {
		t.Errorf("%v of %d: %v", got, seen, err)
	}
	d.setLoggedIn(false)
	if _, err := d.Find(t.Context(), one); !errors.Is(err, hsm.ErrNotLoggedIn) {
		t.Errorf("without a login: %v", err)
	}
}
