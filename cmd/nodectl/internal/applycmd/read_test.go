package applycmd

import (
	_ "embed"
	"encoding/json"
	"encoding/pem"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/keycmd"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/text/textfile/textfiletest"
	"github.com/keycustodian/keycustodian/node/api"
)

var (
	//go:embed testdata/all.yaml
	sample string
	//go:embed testdata/app.pub
	samplePEM []byte
)

func samplePublic() []byte {
	block, _ := pem.Decode(samplePEM)
	return block.Bytes
}

func parse(text string) (*File, error) {
	return Parse([]byte(text), func(path string) ([]byte, error) {
		if path != "app.pub" {
			return nil, fmt.Errorf("no file %s", path)
		}
		return samplePEM, nil
	})
}

var places = regexp.MustCompile(`"Line":\d+,"Path":"[^"]*",`)

// meaning returns the content of a file without its places.
func meaning(f *File) string {
	content, _ := json.Marshal(f)
	return places.ReplaceAllString(string(content), "")
}

func sampleFile() *File {
	fingerprint := fsm.FingerprintOf(samplePublic()).String()
	hours := &api.Hours{Days: []string{"mon", "sat", "sun"}, From: "08:00", Until: "24:00", Zone: "UTC"}
	return &File{
		Policy: Policy{
			Approvals: new(2), DualControl: new(true), Copies: new(10), Threshold: new(0),
			StaleForSeconds:    new(int64(0)),
			DeleteAfterSeconds: new(int64(14 * 86400)), Legacy: []string{"ecdsa-p192", "rsa-1024"},
		},
		Clients: []Client{{
			Name: "no", Fingerprint: fingerprint, Public: samplePublic(), Role: api.User,
			Prefixes: []string{"007", "db/main"}, Verbs: []api.Verb{"sign", "list"},
			Limits: []Limit{
				{Limit: api.Limit{Keys: "*", Hours: hours}},
				{Limit: api.Limit{Keys: "db/*", Count: 500, PerSeconds: 10}},
				{Limit: api.Limit{Keys: "db/old"}},
			},
		}},
		Keys: []Key{
			{Name: "1e3", Type: "ecdsa-p256", Clients: []string{fingerprint},
				RotateEverySeconds: new(int64(90 * 86400))},
			{Name: "null", Type: "ecdsa-p256", Usage: []api.Verb{"sign", "verify"}, Legacy: new(false), Copies: new(2),
				Clients: []string{}, RotateEverySeconds: new(int64(0)),
				Labels: map[string]string{"version": "1.10", "city": "Zürich"}},
		},
		Rules: []Rule{
			{Key: "1e3", Approvals: 1, Approvers: []Approver{{Name: "alice"}, {Name: "bob"}}, ExcludesAsker: true},
			{Key: "old"},
		},
	}
}

func TestEveryFieldIsRead(t *testing.T) {
	f, err := Load(t.Context(), &cli.App{}, "testdata/all.yaml")
	if err != nil || meaning(f) != meaning(sampleFile()) {
		t.Fatalf("got %s, %v\nwant %s", meaning(f), err, meaning(sampleFile()))
	}
	if got := f.Keys[1].Field("copies").Errorf("why").Error(); got != "line 36: keys.null.copies: why" {
		t.Error(got)
	}
}

func TestFilesAsEditorsSaveThem(t *testing.T) {
	const inJSON = "{\n\t\"version\": 1,\n\t\"keys\"\n:" + `{"a\/b":{"type":"aes-256","labels":{"k":"\ud83d\udd11"}}}}`
	for text, want := range map[string]string{
		strings.ReplaceAll(sample, "ü", "u"): strings.ReplaceAll(meaning(sampleFile()), "ü", "u"),
		inJSON: meaning(&File{Keys: []Key{
			{Name: "a/b", Type: "aes-256", Labels: map[string]string{"k": "🔑"}},
		}}),
	} {
		for form, content := range textfiletest.Variants(text) {
			if f, err := parse(string(content)); meaning(f) != want {
				t.Errorf("%s: %s, %v", form, meaning(f), err)
			}
		}
	}
}

func TestFileThatIsCutOffIsRefused(t *testing.T) {
	versionFirst := "version: 1\n" + strings.TrimSuffix(sample, "version: 1\n")
	if _, err := parse(versionFirst); err == nil {
		t.Error("a file is accepted whose end cannot be recognised")
	}
	for _, text := range []string{sample, `{"version": 1, "keys": {"k": {"type": "aes-256"}}}`} {
		for end := range len(strings.TrimSpace(text)) {
			if _, err := parse(text[:end]); err == nil {
				t.Fatalf("accepted:\n%s", text[:end])
			}
		}
	}
}

func TestErrorsNameLineAndField(t *testing.T) {
	zeros := strings.Repeat("0", 64)
	for _, c := range []struct{ old, changed, want string }{
		{"approvals: 2", "aprovals: 2", "line 3: policy.aprovals: unknown field: expected one of approvals, copies"},
		{"dual-control: true", "dual-control: maybe", "line 4: policy.dual-control: must be true or false"},
		{"copies: 010", "copies: 1.5", "line 5: policy.copies: must be a whole number"},
		{"threshold: 0", "copies: 1", "line 6: policy.copies: duplicate entry, first defined on line 5"},
		{"  threshold", "\tthreshold", "line 6: YAML must be indented with spaces"},
		{"  threshold", " threshold", "line 6: did not find expected key"},
		{"    rotate-every: 90d", "   rotate-every: 90d", "line 31: did not find expected key"},
		{"  threshold", "   threshold", "line 6: mapping values"},
		{"  threshold", "\u00a0\u00a0threshold", "line 6: replace the no-break spaces"},
		{"threshold: ", "threshold:\u00a0", "line 6: replace the no-break spaces"},
		{sample, "keys:\n\u00a0\u00a0k: {type: aes-256}\nversion: 1", "line 2: replace the no-break spaces"},
		{"2 weeks", "6m", "line 8: policy.delete-after: the unit m could mean months"},
		{"2 weeks", "2", "line 8: policy.delete-after: the unit is missing"},
		{"rsa-1024", "rsa-2048", "line 9: policy.legacy: \"rsa-2048\" is not a legacy"},
		{"signer:", "auditor:", "line 11: roles.auditor: this role is built in"},
		{"list, sign", "list, sing", "line 12: roles.signer.verbs: unknown verb"},
		{"verbs: [list, sign]", "", "line 18: clients.no: a client with the user role requires verbs"},
		{`"*"`, "*", "line 15: put * in quotes"},
		{"8-0", "8-8", "line 15: roles.signer.limits.*.hours: must be two different times"},
		{"1/h", "0/h", "line 16: roles.signer.limits.db/*.rate: must be a rate"},
		{"app.pub", "other.pub", "line 19: clients.no.public: no file other.pub"},
		{"public: app.pub", "", "line 18: clients.no: the field public or fingerprint is missing"},
		{"role: signer", "fingerprint: " + zeros, "line 20: clients.no.fingerprint: does not match the public key"},
		{"role: signer", "role: singer", "line 20: clients.no.role: must be user"},
		{"role: signer", "role: auditor", "line 18: clients.no: an auditor cannot have"},
		{"- 007", "-", "line 23: clients.no.prefixes: the value is missing"},
		{"- 007", "- db/*/a", "line 23: clients.no.prefixes: \"db/*/a\" is not a valid key name prefix"},
		{"- 007", "- '*'", "line 23: clients.no.prefixes: \"*\" is not a valid key name prefix"},
		{"- 007", "- db/main*", "line 23: clients.no.prefixes: \"db/main\" is listed twice"},
		{"- 007", "- db/main", "line 23: clients.no.prefixes: \"db/main\" is listed twice"},
		{"- 007", "- !env A", "line 23: YAML tags"},
		{"- 007", "- !!str", "line 23: clients.no.prefixes: the value is missing"},
		{"db/old: none", "db/old: {}", "line 26: clients.no.limits.db/old: a limit requires rate"},
		{"keys:", "  two: {public: app.pub}\nkeys:", "line 27: clients.two: cannot use the same key as client no"},
		{"type: ecdsa-p256", "", "line 28: keys.1e3: the field type is missing"},
		{"ecdsa-p256", "p256", "line 29: keys.1e3.type: "},
		{"[no]", "[]", "line 30: keys.1e3.clients: must be a list of one or more"},
		{"[no]", "[yes]", "line 30: keys.1e3.clients: client yes is not defined"},
		{"[no]", `[""]`, "line 30: keys.1e3.clients: expected a fingerprint"},
		{"[verify, sign]", "[]", "line 34: keys.null.usage: must have 1 to"},
		{"verify, sign", `""`, "line 34: keys.null.usage: unknown verb"},
		{"8-0", `""`, "line 15: roles.signer.limits.*.hours: cannot be empty"},
		{"role: signer", `ends: ""`, "line 20: clients.no.ends: must be a date"},
		{"role: signer", `fingerprint: ""`, "line 20: clients.no.fingerprint: expected a fingerprint"},
		{"bob,", "bob=,", "line 41: rules.1e3.approvers: expected a fingerprint"},
		{"90d", "1m", "line 31: keys.1e3.rotate-every: must be from "},
		{"null:", "Null:", "line 32: keys.Null: invalid key name"},
		{"*usual", "*other", "line 33: undefined YAML alias"},
		{"verify, sign", "mac", "line 34: keys.null.usage: ecdsa-p256 keys support only"},
		{"ü", "\xfc", "line 39: the line contains invalid UTF-8"},
		{"1.10", `"\t"`, "line 39: keys.null.labels.version: its name and value must not contain control"},
		{"approvals: 1", "approvals: 3", "line 41: rules.1e3.approvals: 3 approvals require"},
		{"bob,", "alice=" + zeros + ",", "line 41: rules.1e3.approvers: \"alice\" is listed twice"},
		{"version: 1\n", "version: 2\n", "line 43: version: this nodectl supports only"},
		{"version: 1\n", "", "line 42: the file may be truncated"},
		{"version: 1\n", "version: 1\n---\nkeys: {}", "line 44: a second YAML document"},
		{sample, "# nothing", "the file is empty"},
		{"# Every", "```", "line 1: found character"},
		{"0s", "a: b", "line 7: mapping values"},
		{sample, "{\"keys\": {},\n\"keys\": {}}", "line 2: keys: duplicate entry"},
		{sample, "{\n\"clients\": null}", "line 1: the field version is missing"},
		{sample, "{\"version\": 1,\n\"clients\": null}", "line 2: clients: the value is missing"},
		{sample, "keys: &a {<<: *a}", "line 1: values cannot be nested more than 16"},
	} {
		_, err := parse(strings.Replace(sample, c.old, c.changed, 1))
		if err == nil || !strings.HasPrefix(err.Error(), c.want) {
			t.Errorf("%q: got %v, want %s", c.changed, err, c.want)
		}
	}
}

func TestAliasesAreBounded(t *testing.T) {
	text := "a0: &a0 " + strings.Repeat("x", 1000)
	for i := range 5 {
		text += fmt.Sprintf("\na%d: &a%[1]d [%s]", i+1, strings.Repeat(fmt.Sprintf("*a%d,", i), 10))
	}
	if _, err := parse(text); err == nil || !strings.Contains(err.Error(), "aliases are expanded") {
		t.Error(err)
	}
}

func TestSchemaHasWhatTheReaderKnows(t *testing.T) {
	type part struct {
		Properties, Definitions map[string]part
		Enum                    []string
	}
	var root part
	if err := json.Unmarshal(schema, &root); err != nil {
		t.Fatal(err)
	}
	root.Definitions["file"] = root
	for name, text := range map[string]string{
		"file": "x: 1", "policy": "policy: {x: 1}", "role": "roles: {a: {x: 1}}", "client": "clients: {a: {x: 1}}",
		"limit": "roles: {a: {limits: {k: {x: 1}}}}", "key": "keys: {k: {x: 1}}", "rule": "rules: {k: {x: 1}}",
		"login": "clients: {a: {login: {x: 1}}}",
	} {
		fields := strings.Join(slices.Sorted(maps.Keys(root.Definitions[name].Properties)), ", ")
		if _, err := parse(text + "\nversion: 1"); err == nil || !strings.HasSuffix(err.Error(), "expected one of "+fields) {
			t.Errorf("%s has %s in schema.json, but the reader says: %v", name, fields, err)
		}
	}
	for name, want := range map[string][]string{"verb": fsm.AllVerbs.Names(), "keyType": keycmd.TypeNames()} {
		if !slices.Equal(root.Definitions[name].Enum, want) {
			t.Errorf("%s in schema.json: want %q", name, want)
		}
	}
}

// FuzzParse checks that a part of a valid file is refused, or means the same.
func FuzzParse(f *testing.F) {
	f.Add([]byte(sample), uint(400))
	f.Add([]byte("clients: {a: {verbs: all, prefixes: [a], ends: 2030-01-31, "+sampleLogin+"}}\nversion: 1"), uint(60))
	f.Add([]byte(`{"version": 1, "keys": {"k": {"type": "aes-256", "copies": 2}}}`), uint(13))
	f.Fuzz(func(t *testing.T, content []byte, cut uint) {
		whole, err := parse(string(content))
		if err != nil {
			return
		}
		content = content[:cut%uint(len(content))]
		if part, err := parse(string(content)); err == nil && meaning(part) != meaning(whole) {
			t.Errorf("%q means something else than the whole file", content)
		}
	})
}
