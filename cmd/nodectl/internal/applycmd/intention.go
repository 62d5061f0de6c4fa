package applycmd

import (
	"bytes"
	"cmp"
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/node/api"
)

// This file computes a plan's intention, a text that identifies the file and the options. After an interruption, a
// command with the same intention resumes the unfinished plan instead of creating a new one. The intention of a file
// must therefore be the same in every release, and differ from that of any other file.

// A layout lists the fields of each struct that are hashed even if they are not set. Any other field is hashed only if
// it is set, so a new field changes the intention only of the files that use it. Never edit a layout.
type layout map[reflect.Type][]string

// currentLayout reproduces the JSON that release 0.6.0 hashed.
var currentLayout = layout{
	reflect.TypeFor[File](): {"Policy", "Clients", "Keys", "Rules"},
	reflect.TypeFor[Policy](): {"Line", "Path", "Approvals", "Copies", "Threshold", "StaleForSeconds",
		"DeleteAfterSeconds", "Legacy", "DualControl", "RequireAudit"},
	reflect.TypeFor[Client](): {"Line", "Path", "Name", "Fingerprint", "Public", "Role", "Prefixes", "Verbs",
		"Limits", "Auth", "Login", "Ends"},
	reflect.TypeFor[Limit](): {"Line", "Path", "Keys"},
	reflect.TypeFor[Key](): {"Line", "Path", "Name", "Type", "Usage", "Legacy", "Labels", "Copies", "Clients",
		"RotateEverySeconds"},
	reflect.TypeFor[Rule]():             {"Line", "Path", "Key", "Approvals", "Approvers", "ExcludesAsker"},
	reflect.TypeFor[Approver]():         {"Name", "Fingerprint"},
	reflect.TypeFor[api.Hours]():        {"From", "Until", "Zone"},
	reflect.TypeFor[api.LoginBinding](): {"Issuer", "Audience", "Claims"},
}

// previousLayout reproduces the JSON that releases 0.4.0 and 0.5.0 hashed, whose policy had no RequireAudit.
func previousLayout() layout {
	l, policy := maps.Clone(currentLayout), reflect.TypeFor[Policy]()
	l[policy] = slices.DeleteFunc(slices.Clone(l[policy]), func(name string) bool { return name == "RequireAudit" })
	return l
}

// planIntention returns the intention of the command, with the file encoded in the layout l.
func (x *applyCommand) planIntention(d *diff, l layout) (string, error) {
	content, err := l.encode(reflect.ValueOf(x.file))
	if err != nil {
		return "", err
	}
	intention := fmt.Sprintf("apply %.16x", sha256.Sum256(content))
	if x.prune {
		intention += " --prune"
	}
	if len(d.toImport) > 0 { // an unfinished plan that creates these keys must not be resumed
		intention += " before an import"
	}
	if len(x.revive) > 0 { // an unfinished plan that was created without the flag cannot add these clients
		intention += " --revive-token" // data, so it does not follow the name of the flag
	}
	return intention, nil
}

// encode returns v in JSON. It differs from [json.Marshal] only in which fields it omits.
func (l layout) encode(v reflect.Value) ([]byte, error) {
	switch _, hasOwnEncoding := v.Interface().(json.Marshaler); {
	case hasOwnEncoding: // such as a time
	case v.Kind() == reflect.Struct:
		return l.encodeStruct(v)
	case v.Kind() == reflect.Pointer && !v.IsNil():
		return l.encode(v.Elem())
	case v.Kind() == reflect.Slice && !v.IsNil() && v.Type().Elem().Kind() == reflect.Struct:
		items := make([][]byte, v.Len())
		for i := range items {
			var err error
			if items[i], err = l.encode(v.Index(i)); err != nil {
				return nil, err
			}
		}
		return fmt.Appendf(nil, "[%s]", bytes.Join(items, []byte(","))), nil
	}
	return json.Marshal(v.Interface())
}

func (l layout) encodeStruct(v reflect.Value) ([]byte, error) {
	var members [][]byte
	for _, field := range reflect.VisibleFields(v.Type()) { // includes the fields of embedded structs
		if field.Anonymous || !field.IsExported() {
			continue
		}
		value := v.FieldByIndex(field.Index)
		name, options, _ := strings.Cut(field.Tag.Get("json"), ",")
		isCollection := value.Kind() == reflect.Slice || value.Kind() == reflect.Map
		isUnset := value.IsZero() || (options == "omitempty" && isCollection && value.Len() == 0)
		if isUnset && !slices.Contains(l[v.Type()], field.Name) {
			continue
		}
		content, err := l.encode(value)
		if err != nil {
			return nil, err
		}
		members = append(members, fmt.Appendf(nil, "%q:%s", cmp.Or(name, field.Name), content))
	}
	return fmt.Appendf(nil, "{%s}", bytes.Join(members, []byte(","))), nil
}
