package fsm_test

import (
	"bytes"
	"encoding/hex"
	"os"
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
)

// testdata/commands.golden holds one command of every kind with every field filled, byte by
// byte with its meaning. These bytes must not change: a released kind that encodes differently
// is another kind. The lines of a command begin with "# Kind"; the meaning follows the ";".
func TestGoldenCommands(t *testing.T) {
	golden := readGolden(t, "testdata/commands.golden")
	kinds := 0
	for kind := range 256 {
		body := fsm.NewBody(fsm.Kind(kind))
		if body == nil {
			continue
		}
		kinds++
		name := reflect.TypeOf(body).Elem().Name()
		want := fsm.Command{Body: body}
		n := byte(0)
		fill(reflect.ValueOf(&want.Header).Elem(), "", &n)
		fill(reflect.ValueOf(body).Elem(), "", &n)
		encoded, err := fsm.Encode(want)
		if err != nil {
			t.Fatal(err)
		}
		if golden[name] == nil {
			t.Errorf("%s is a new kind: append these bytes to testdata/commands.golden under \"# %[1]s\", "+
				"and annotate each field:\n%x", name, encoded)
			continue
		}
		if !bytes.Equal(encoded, golden[name]) {
			t.Errorf("%s: %s\nIt encodes to\n%x, golden is\n%x", name, encodingChanged, encoded, golden[name])
			continue
		}
		if got, err := fsm.Decode(golden[name]); err != nil || !reflect.DeepEqual(got, want) {
			t.Errorf("%s decodes to %+v, %v", name, got, err)
		}
	}
	if kinds != len(golden) {
		t.Errorf("%d kinds, %d golden commands", kinds, len(golden))
	}
}

const encodingChanged = "the encoding has changed. Never edit the golden bytes of a released type. " +
	`If you added a field, tag it omitempty and add "Type.Field" to laterFields: see fsm/RECIPES.md.`

// laterFields are the fields that were added to a type after its release. fill leaves them zero, so the golden bytes
// prove that a command without them still encodes as released. A name without a type matches that field of every type.
var laterFields = []string{
	"RequireAudit", "EndsRequireAudit",
	"Rebuilding", "EndsRebuild", "RebuiltFrom",
	"DualControl", "EndsDualControl", "Permit", "RotateEvery", "Wrapped", "Former", "Retire", "Rewrap", "CeremonyRequest.Import", "RestoreTerms.KCV",
	"Device.OnlyCopies", "MemberReport.Settings",
	"KeyImport.Older", "KeyImport.Weak", "CeremonyRequest.KeyPolicy", "MemberRemove.AcceptLoss", "Ranges",
	"ClientAdd.Limits", "ClientSet.Limits", "Auth", "Login", "Workload", "ClientAdd.Ends", "ClientSet.Ends", "ValidFor", "Forever",
	"AcceptOutage", "AllowCollection", "NotLost", "CeremonyRequest.Step",
	"KeyImport.Mark", "Imported.Created", "Destroy.Deadline", "KeyUndelete.Disable",
}

func isLaterField(typ reflect.Type, name string) bool {
	if typ == reflect.TypeFor[fsm.KeyOptions]() {
		return name != "Copies" // the only option that the golden commands have
	}
	return slices.Contains(laterFields, name) || slices.Contains(laterFields, typ.Name()+"."+name)
}

// fill gives every field a different value: numbers count up, texts are the field's
// name, byte strings repeat a number, lists have one element.
func fill(v reflect.Value, name string, n *byte) {
	*n++
	switch v.Kind() {
	case reflect.Struct:
		*n--
		for i := range v.NumField() {
			if isLaterField(v.Type(), v.Type().Field(i).Name) {
				continue
			}
			fill(v.Field(i), strings.ToLower(v.Type().Field(i).Name), n)
		}
	case reflect.Pointer:
		*n--
		v.Set(reflect.New(v.Type().Elem()))
		fill(v.Elem(), name, n)
	case reflect.Slice:
		if v.Type().Elem().Kind() == reflect.Uint8 {
			v.SetBytes([]byte{*n, *n})
			return
		}
		*n--
		v.Set(reflect.MakeSlice(v.Type(), 1, 1))
		fill(v.Index(0), name, n)
	case reflect.Array:
		for i := range v.Len() {
			v.Index(i).SetUint(uint64(*n))
		}
	case reflect.String:
		v.SetString(name)
	case reflect.Bool:
		v.SetBool(true)
	case reflect.Int, reflect.Int64:
		v.SetInt(int64(*n))
	default:
		v.SetUint(uint64(*n))
	}
}

func readGolden(t *testing.T, file string) map[string][]byte {
	t.Helper()
	text, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	golden := map[string][]byte{}
	name := ""
	for line := range strings.Lines(string(text)) {
		if head, ok := strings.CutPrefix(line, "# "); ok {
			name = strings.TrimSpace(head)
			continue
		}
		code, _, _ := strings.Cut(line, ";")
		raw, err := hex.DecodeString(strings.Join(strings.Fields(code), ""))
		if err != nil {
			t.Fatalf("%s: %q: %v", name, line, err)
		}
		golden[name] = append(golden[name], raw...)
	}
	return golden
}

// testdata/statements.golden holds what is signed, in the same form. The last
// line of each is the Ed25519 signature by the key whose seed is SHA-256("golden")
// under the statement's domain.
func TestGoldenStatements(t *testing.T) {
	golden := readGolden(t, "testdata/statements.golden")
	domains := []fsm.Domain{fsm.DomainOpen, fsm.DomainRecipient, fsm.DomainJoin, fsm.DomainRotate,
		fsm.DomainDealing, fsm.DomainAck, fsm.DomainReport, fsm.DomainClose,
		fsm.DomainRecover, fsm.DomainDevice, fsm.DomainBackup, fsm.DomainFile, fsm.DomainRestore}
	for i, statement := range statements {
		name := reflect.TypeOf(statement).Name()
		v := reflect.New(reflect.TypeOf(statement))
		n := byte(0)
		fill(v.Elem(), "", &n)
		if o, ok := v.Interface().(*fsm.CeremonyRequest); ok {
			if whole, err := fsm.EncodeCeremonyRequest(o); err != nil ||
				!bytes.HasSuffix(whole, golden["Fields of a CeremonyRequest since command version 6"]) {
				t.Errorf("an Open with all fields encodes to\n%x, %v", whole, err)
			}
			o.Rule, o.Use, o.Change = nil, nil, nil // the others are as released
			whole, err := fsm.EncodeCeremonyRequest(&fsm.CeremonyRequest{AcceptOutage: true, AllowCollection: true})
			want := golden["Fields of a CeremonyRequest since command version 12"]
			if want == nil || !bytes.HasSuffix(whole, want) {
				t.Errorf("an Open with both permissions encodes to\n%x, %v", whole, err)
			}
			whole, err = fsm.EncodeCeremonyRequest(
				&fsm.CeremonyRequest{NotLost: []string{"s"}, Step: fsm.StepRef{Plan: "ab", Number: 3}})
			want = golden["Fields of a CeremonyRequest since command version 15"]
			if want == nil || !bytes.HasSuffix(whole, want) {
				t.Errorf("a request with NotLost and Step encodes to\n%x, %v", whole, err)
			}
		}
		if s, ok := v.Interface().(*fsm.RecoverStatement); ok {
			if whole, err := fsm.EncodeRecoverStatement(s); err != nil ||
				!bytes.HasSuffix(whole, golden["Fields of a RecoverStatement since command version 7"]) {
				t.Errorf("a RecoverStatement with all fields encodes to\n%x, %v", whole, err)
			}
			s.Wait, s.LogKey = 0, "" // the others are as released
		}
		signed, err := fsm.SignStatement(newPerson("golden").key, domains[i], v.Interface())
		if err != nil {
			t.Fatal(err)
		}
		if got := append(signed.Statement, signed.Signature...); !bytes.Equal(got, golden[name]) {
			t.Errorf("%s: %s\nIt encodes to\n%x, golden is\n%x", name, encodingChanged, got, golden[name])
		}
		if err := fsm.VerifyMessage(newPerson("golden").public, domains[i], signed.Statement, signed.Signature); err != nil {
			t.Errorf("%s: %v", name, err)
		}
		if fsm.VerifyMessage(newPerson("golden").public, domains[(i+1)%len(domains)], signed.Statement, signed.Signature) == nil {
			t.Errorf("%s verifies in another domain", name)
		}
	}
}
