package plan

import (
	"bytes"
	"crypto/ed25519"
	"crypto/x509"
	"encoding/json"
	"maps"
	"math/rand/v2"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/plandoc"
)

func documentWith(steps ...Terms) plandoc.Document {
	public, _ := x509.MarshalPKIXPublicKey(ed25519.NewKeyFromSeed(make([]byte, 32)).Public())
	member := api.Endpoint{ID: strings.Repeat("a", 32), Name: "a", Fingerprint: strings.Repeat("a", 64)}
	doc := plandoc.Document{
		Format: plandoc.Format, Deadline: time.Time{}.Add(time.Hour), Members: []plandoc.Member{{Endpoint: member}},
		Operators: api.OperatorSet{Approvals: 1, Operators: []api.OperatorKey{{Name: "alice", Public: public}}},
	}
	for _, s := range steps {
		encoded, _ := EncodeStep(s)
		doc.Steps = append(doc.Steps, encoded)
	}
	return doc
}

func TestMalformedPlansAreRefused(t *testing.T) {
	doc := documentWith(&Backup{})
	valid, _ := json.Marshal(doc)
	member, _ := json.Marshal(doc.Members[0])
	if _, err := Parse(valid); err != nil {
		t.Fatal(err)
	}
	for _, row := range []struct{ old, changed, want string }{
		{`"format":1`, `"format":2`, "format 2"},
		{`"format":1`, `"format":2,"format":1`, "canonical"},
		{`"format":1`, `"format":1,"more":1`, "unknown field"},
		{`"terms":{}`, `"terms":{"more":1}`, "unknown field"},
		{`"terms":{}`, `"terms":null`, "canonical"},
		{`"backup"`, `"other"`, "unknown kind"},
		{`"intention":""`, `"intention":"\u001b[2J"`, "one line"},
		{`"deadline":"0001`, `"deadline":"0002`, "lifetime must be"},
		{`"approvals":1`, `"approvals":2`, "invalid operators"},
		{`"name":"a"`, `"name":"../a"`, "malformed"},
		{`"members":[`, `"members":[` + string(member) + ",", "the same name"},
		{`"nonce":"`, `"nonce":"` + strings.Repeat("x", api.MaxPlan), "bytes, but the limit"},
		{`"steps":[`, `"steps":[` + strings.Repeat(`{"kind":"","terms":{}},`, plandoc.MaxSteps), "10001 steps"},
	} {
		_, err := Parse(bytes.Replace(valid, []byte(row.old), []byte(row.changed), 1))
		if err == nil || !strings.Contains(err.Error(), row.want) {
			t.Errorf("%.40s: %v", row.changed, err)
		}
	}
}

// fillRandomly gives all exported fields values that a careless or hostile author might choose.
func fillRandomly(random *rand.Rand, v reflect.Value) {
	texts := []string{"a", strings.Repeat("a", 32), strings.Repeat("a", 64), "0011223344556677", "x\n\x1b[2J"}
	switch {
	case v.Kind() == reflect.Struct:
		for _, field := range v.Fields() {
			fillRandomly(random, field)
		}
	case !v.CanSet() || random.IntN(4) == 0:
	case v.Kind() == reflect.String:
		v.SetString(texts[random.IntN(len(texts))])
	case v.Kind() == reflect.Bool:
		v.SetBool(true)
	case v.CanInt():
		v.SetInt(random.Int64N(4) - 1)
	case v.Kind() == reflect.Pointer:
		v.Set(reflect.New(v.Type().Elem()))
		fillRandomly(random, v.Elem())
	case v.Kind() == reflect.Slice:
		v.Set(reflect.MakeSlice(v.Type(), 1+random.IntN(2), 2))
		for i := range v.Len() {
			fillRandomly(random, v.Index(i))
		}
	}
}

// Every author can make every approver parse a plan. The seeds have random terms for each kind of step.
func FuzzParsePlan(f *testing.F) {
	random := rand.New(rand.NewPCG(1, 2))
	for _, kind := range slices.Repeat(slices.Sorted(maps.Keys(stepKinds)), 60) {
		terms := reflect.New(reflect.TypeOf(stepKinds[kind]).Elem())
		fillRandomly(random, terms.Elem())
		content, _ := json.Marshal(documentWith(terms.Interface().(Terms), terms.Interface().(Terms)))
		f.Add(content)
	}
	f.Fuzz(func(t *testing.T, content []byte) {
		p, err := Parse(content)
		if err != nil {
			return
		}
		for _, s := range p.ExplainSteps() {
			texts := slices.Concat([]string{s.Text, s.Final, s.Pauses}, s.Details, s.SeesDKEK, s.Warnings)
			if s.Text == "" || strings.ContainsAny(strings.Join(texts, ""), "\r\n\x1b") {
				t.Errorf("the review shows %q", texts)
			}
		}
	})
}
