package keybackup

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"reflect"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// notInTheRequest says what becomes of the fields that change neither the import of a version nor its notes.
var notInTheRequest = map[string]string{
	"Key.ID": ofTheCluster, "Version.Key": ofTheCluster, "Version.Request": ofTheCluster, "Schedule.Key": ofTheCluster,

	"Key.Created": origin, "Key.Recorded": origin, "Version.Adopted": origin, "Version.Imported.Source": origin,
	"Version.Material.Maker": origin, "Version.Material.Serial": origin, "Version.Material.Incarnation": origin,

	"Version.Material.BlobKind": fromTheBlob, "Version.Material.Check": fromTheBlob, "Version.Imported.Mark": fromTheBlob,

	"Version.DeleteAfter": deletion, "Version.DeleteWait": deletion, "Version.Before": deletion, "Version.Deleted": deletion,

	"Version.Former": "the blob under the cluster's DKEK is chosen: see TestImportOfABackupFromARekey",
	"Schedule.Every": "it is set after the last version",
	"Schedule.Due":   "it follows from the time of the import",
}

const (
	ofTheCluster = "an ID that means something only in its own cluster"
	origin       = "reported for all versions at once: they count as imported now"
	fromTheBlob  = "the importing device computes it again"
	deletion     = "reported with the state: a pending deletion ends"
)

// CheckEveryField fails for a new field of a key or version until the import sends it or notes it, or notInTheRequest says why not.
func CheckEveryField(t *testing.T, view *fsm.View) {
	blob, _ := hex.DecodeString("01020304050607080F00086086480165030401" + "000000000000" + strings.Repeat("11", 64))
	rows := struct {
		Key      fsm.Key
		Version  fsm.Version
		Schedule fsm.Schedule
	}{
		Key:     fsm.Key{Name: "k", Type: hsm.AES256},
		Version: fsm.Version{N: 1, State: fsm.Enabled, Material: fsm.Material{Blob: blob}, Imported: &fsm.Imported{}},
	}
	outcome := func() (sent string) {
		im := importer{backup: view}
		source, _ := view.Cluster()
		im.status.RebuiltFrom = []string{source.ID.String()}
		im.send = func(_ context.Context, _ string, request, response any) error {
			sent += fmt.Sprint(request)
			response.(*api.Key).Versions = []api.KeyVersion{{Number: 1, Imported: fmt.Sprintf("%x", sha256.Sum256(blob))}}
			return nil
		}
		err := im.importVersion(t.Context(), &rows.Key, &rows.Version, true, &api.Key{})
		return fmt.Sprint(sent, im.report, err)
	}
	plain := outcome()
	var walk func(path string, v reflect.Value)
	walk = func(path string, v reflect.Value) {
		if notInTheRequest[path] != "" {
			return
		}
		if inner := reflect.Indirect(v); inner.Kind() == reflect.Struct {
			for field, value := range inner.Fields() {
				walk(strings.TrimPrefix(path+"."+field.Name, "."), value)
			}
			return
		}
		defer v.Set(reflect.ValueOf(v.Interface()))
		if change(v); outcome() == plain {
			t.Errorf("%s is neither carried nor reported", path)
		}
	}
	walk("", reflect.ValueOf(&rows))
}

func change(v reflect.Value) {
	switch v.Kind() {
	case reflect.Bool:
		v.SetBool(true)
	case reflect.String:
		v.SetString("other")
	case reflect.Slice:
		v.Set(reflect.MakeSlice(v.Type(), 1, 1))
	case reflect.Pointer:
		v.Set(reflect.New(v.Type().Elem()))
	case reflect.Array:
		change(v.Index(0))
	case reflect.Int, reflect.Int64:
		v.SetInt(v.Int() + 1)
	default:
		v.SetUint(v.Uint() + 1)
	}
}
