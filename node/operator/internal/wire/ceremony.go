package wire

import (
	"reflect"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

func HasEnded(c api.Ceremony) bool {
	return c.State == api.CeremonyDone || c.State == api.CeremonyFailed
}

func SignedBy(c api.Ceremony, fingerprint string) bool {
	return slices.ContainsFunc(c.Approvals, func(a api.Approval) bool { return a.Operator == fingerprint })
}

// HoldersOf returns all nodes that would hold a share afterwards.
func HoldersOf(o *fsm.Open) []dkek.Holder {
	var holders []dkek.Holder
	if o.Plan != nil {
		holders = append(holders, o.Plan.Holders...)
	}
	if o.Successor != nil {
		holders = append(holders, o.Successor.Holders...)
	}
	return holders
}

// FingerprintsIn finds fingerprints by their type, so that none is missed in any kind of ceremony.
func FingerprintsIn(v reflect.Value) (found []string) {
	if !v.IsValid() || !v.CanInterface() {
		return nil
	}
	switch it := v.Interface().(type) {
	case []byte:
		return nil
	case fsm.Operator:
		return []string{it.Fingerprint().String()}
	case dkek.Fingerprint:
		if it == (dkek.Fingerprint{}) {
			return nil
		}
		return []string{it.String()}
	}
	switch v.Kind() {
	case reflect.Pointer, reflect.Interface:
		return FingerprintsIn(v.Elem())
	case reflect.Slice:
		for i := range v.Len() {
			found = append(found, FingerprintsIn(v.Index(i))...)
		}
	case reflect.Struct:
		for i := range v.NumField() {
			found = append(found, FingerprintsIn(v.Field(i))...)
		}
	}
	return found
}
