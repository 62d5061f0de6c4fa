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
	ascend := writable(reflect.ValueOf(view).Elem().FieldByName("tables")).Index(int(fsm.TableVersions)).Index(0).MethodByName("Ascend")
	ascend.Call([]reflect.Value{reflect.MakeFunc(ascend.Type().In(0), func(record []reflect.Value) []reflect.Value {
		if place--; place < 0 {
			writable(record[0].Elem().FieldByName("row")).Set(reflect.ValueOf(version))
		}
		return []reflect.Value{reflect.ValueOf(place >= 0)}
	})})
	return version
}

func writable(field reflect.Value) reflect.Value {
	return reflect.NewAt(field.Type(), field.Addr().UnsafePointer()).Elem()
}
