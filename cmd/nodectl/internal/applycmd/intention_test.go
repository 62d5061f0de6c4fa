package applycmd

import (
	_ "embed"
	"encoding/json"
	"reflect"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

//go:embed testdata/intention.yaml
var intentionSample string

func commandFor(t *testing.T, text string) *applyCommand {
	t.Helper()
	f, err := parse(text)
	if err != nil {
		t.Fatal(err)
	}
	return &applyCommand{file: f}
}

func intentionOf(t *testing.T, x *applyCommand, l layout) string {
	t.Helper()
	intention, err := x.planIntention(&diff{}, l)
	if err != nil {
		t.Fatal(err)
	}
	return intention
}

// The expected hashes were computed by the releases themselves.
func TestIntentionsAreAsReleased(t *testing.T) {
	for _, c := range []struct{ file, of060, of050 string }{
		{intentionSample, "54cff5278da1f02c83af31016d9bd658", "7cd01029d9183e118b9fa711b7f03ef8"},
		{"version: 1", "427b203672613f54b71d5be547a21836", "b2b89105bbd945f19160b42446413ae7"},
		// 0.5.0 rejects this file, which therefore must not match any of its plans.
		{"policy: {require-audit: false}\nversion: 1", "4a74a1b3e1519077177886f68758717d", "4a74a1b3e1519077177886f68758717d"},
	} {
		x := commandFor(t, c.file)
		current, previous := intentionOf(t, x, currentLayout), intentionOf(t, x, previousLayout())
		if current != "apply "+c.of060 || previous != "apply "+c.of050 {
			t.Errorf("%.40q: got %q and %q, want %s and %s", c.file, current, previous, c.of060, c.of050)
		}
	}
}

func TestANewFieldIsHashedOnlyIfItIsSet(t *testing.T) {
	type entry struct {
		Old    string
		Flag   bool
		Number *int
		List   []string
		Labels map[string]string
		At     time.Time
	}
	l := layout{reflect.TypeFor[entry](): {"Old"}}
	for want, e := range map[string]entry{
		`{"Old":""}`:                   {},
		`{"Old":"","Flag":true}`:       {Flag: true},
		`{"Old":"","Number":0}`:        {Number: new(0)},
		`{"Old":"","List":[]}`:         {List: []string{}},
		`{"Old":"","Labels":{"a":""}}`: {Labels: map[string]string{"a": ""}},
	} {
		if got, err := l.encode(reflect.ValueOf(e)); string(got) != want || err != nil {
			t.Errorf("got %s, want %s: %v", got, want, err)
		}
	}
}

// Files that differ in any field have different intentions. This fails for a new field that is unexported, or hidden by
// another of the same name.
func TestEveryFieldOfAFileAffectsItsIntention(t *testing.T) {
	onlyForMessages := []string{"issuerKeyWarnings", "fieldLines"}
	x := commandFor(t, intentionSample)
	seen := map[string]string{intentionOf(t, x, currentLayout): "nothing"}
	var alter func(v reflect.Value, path string)
	alter = func(v reflect.Value, path string) {
		if !v.CanSet() {
			t.Fatalf("%s is unexported, and so is not hashed", path)
		}
		saved := reflect.ValueOf(v.Interface())
		_, isTime := v.Interface().(time.Time)
		switch {
		case isTime:
			v.Set(reflect.ValueOf(time.Unix(1, 0)))
		case v.Kind() == reflect.Struct:
			for field, value := range v.Fields() {
				if !slices.Contains(onlyForMessages, field.Name) {
					alter(value, path+"."+field.Name)
				}
			}
			return
		case v.Kind() == reflect.Pointer && v.IsNil():
			v.Set(reflect.New(v.Type().Elem()))
		case v.Kind() == reflect.Pointer:
			alter(v.Elem(), path)
			v.SetZero()
		case v.Kind() == reflect.Slice:
			for i := range v.Len() {
				alter(v.Index(i), path)
			}
			v.Set(reflect.Append(v, reflect.Zero(v.Type().Elem())))
		case v.Kind() == reflect.Map:
			v.Set(reflect.MakeMap(v.Type()))
			v.SetMapIndex(reflect.ValueOf("other"), reflect.Zero(v.Type().Elem()))
		case v.Kind() == reflect.String:
			v.SetString(v.String() + "x")
		case v.Kind() == reflect.Bool:
			v.SetBool(!v.Bool())
		case v.CanInt():
			v.SetInt(v.Int() + 1)
		default:
			v.SetUint(v.Uint() + 1)
		}
		intention := intentionOf(t, x, currentLayout)
		if other, exists := seen[intention]; exists {
			t.Errorf("changing %s gives the same intention as changing %s", path, other)
		}
		seen[intention] = path
		v.Set(saved)
	}
	alter(reflect.ValueOf(x.file).Elem(), "File")
}

// An empty section or field is not the same as an omitted one: for example, --prune then removes every client.
func TestEmptyValuesAffectTheIntention(t *testing.T) {
	seen := map[string]string{}
	for _, text := range []string{
		`{"version":1}`, `{"clients":{},"version":1}`, `{"policy":{"legacy":[]},"version":1}`, `{"policy":{},"version":1}`,
		`{"keys":{"k":{"type":"aes-256"}},"version":1}`, `{"keys":{"k":{"type":"aes-256","labels":{}}},"version":1}`,
		`{"keys":{"k":{"type":"aes-256","clients":"any"}},"version":1}`,
	} {
		for _, l := range []layout{currentLayout, previousLayout()} {
			x := commandFor(t, text)
			if content, err := l.encode(reflect.ValueOf(x.file)); err != nil || !json.Valid(content) {
				t.Errorf("%s is encoded as %s: %v", text, content, err)
			}
			intention := intentionOf(t, x, l)
			if other, exists := seen[intention]; exists {
				t.Errorf("%s has the same intention as %s", text, other)
			}
			seen[intention] = text
		}
	}
}

func TestAPlanOfAnOldReleaseIsResumed(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		op := operator.New(nodetest.Start(t, 1).OperatorConfig(0))
		create := &operator.KeyChange{After: api.KeyCreateRequest{Name: "k", Type: "aes-256"}}
		d := &diff{changes: []operator.Change{create}}
		x := commandFor(t, "keys: {k: {type: aes-256}}\nversion: 1")
		begin := func(l layout) *operator.Plan {
			plan, err := op.PlanChanges(t.Context(), intentionOf(t, x, l), "", 0, d.changes)
			if err == nil {
				err = op.ApprovePlan(t.Context(), plan)
			}
			if err != nil {
				t.Fatal(err)
			}
			return plan
		}

		old := begin(previousLayout())
		if got, isOld, err := x.findOrDraftPlan(t.Context(), op, d); err != nil || got.ID != old.ID || !isOld {
			t.Errorf("the old plan is not resumed: %+v, %v", got, err)
		}
		other := commandFor(t, "keys: {k: {type: aes-256}}\npolicy: {require-audit: false}\nversion: 1")
		if got, _, err := other.findOrDraftPlan(t.Context(), op, d); err != nil || got.Approved {
			t.Errorf("another file does not get a new plan: %+v, %v", got, err)
		}
		second := begin(currentLayout) // as release 0.6.0 does
		if got, isOld, err := x.findOrDraftPlan(t.Context(), op, d); err != nil || got.ID != second.ID || isOld {
			t.Errorf("the newer plan is not preferred: %+v, %v", got, err)
		}
	})
}
