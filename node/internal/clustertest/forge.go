package clustertest

import (
	"reflect"

	"github.com/keycustodian/keycustodian/fsm"
)

// VersionToForge returns a version's row so that a change of it is a change of the state. The state otherwise
// keeps such a row encoded, and returns a new copy each time. See UnderRace.
func VersionToForge(view *fsm.View, id fsm.KeyID, n uint64) *fsm.Version {
	version, _ := view.Version(id, n)
	place := 0
	for v := range view.AllVersions(fsm.VersionRef{}) {
		if v.Ref() == version.Ref() {
			break
		}
		place++
	}
	root := reflect.ValueOf(view).Elem().FieldByName("tables").Index(int(fsm.TableVersions)).Index(0).Elem()
	if !root.FieldByName("children").IsNil() {
		panic("clustertest: the versions must fit in one leaf")
	}
	rows, count := writable(root.FieldByName("decodedRows")), view.Count(fsm.TableVersions)
	if rows.IsNil() {
		rows.Set(reflect.MakeSlice(rows.Type(), count, count))
	}
	rows.Index(place).Set(reflect.ValueOf(version))
	return version
}

func writable(field reflect.Value) reflect.Value {
	return reflect.NewAt(field.Type(), field.Addr().UnsafePointer()).Elem()
}
