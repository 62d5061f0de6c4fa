package fsm

import (
	"reflect"
	"testing"

	"github.com/keycustodian/keycustodian/dkek"
)

func TestARewrapChangesOnlyTheHashOfAnImportRecord(t *testing.T) {
	former, current := dkek.KCV{1}, dkek.KCV{2}
	want := Imported{Source: dkek.Hash{1}, Mark: []byte{2}, Wrapped: []byte{3}, Created: 4}
	version := &Version{N: 1, State: Enabled, Material: Material{KCV: former, Blob: former[:]}, Imported: new(want)}
	tx := newTxn(emptyView(), 1, Command{})
	tx.putRow(&Key{Name: "k", Newest: 1})
	tx.putRow(version)

	want.Wrapped = []byte{5}
	item := RewrappedBlob{Version: version.Ref(), Blob: current[:], Wrapped: want.Wrapped}
	if err := tx.storeRewrappedBlob(item, former, current); err != nil {
		t.Fatal(err)
	}
	if got, _ := tx.Version(version.Key, 1); !reflect.DeepEqual(*got.Imported, want) {
		t.Errorf("got %+v, want %+v", got.Imported, want)
	}
}
