package subject_test

import (
	"encoding/json"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"unicode"

	"github.com/keycustodian/keycustodian/internal/text/subject"
	"github.com/keycustodian/keycustodian/node/cluster/auditlog"
)

// check reads any text as a detail, and then writes it as a text and a value, as the state would.
func check(t *testing.T, given string) {
	subject.Parse(given)
	subject.Value(given, "key")
	given = strings.Map(func(r rune) rune {
		if unicode.IsControl(r) {
			return '?'
		}
		return r
	}, given)
	want := []subject.Attr{{Name: "reason", Value: given}, {Name: "key", Value: "real"}}
	detail := subject.Append(subject.Append([]byte(given), want[0]), want[1])
	if text, facts := subject.Parse(string(detail)); text != given || !slices.Equal(facts, want) || subject.Value(string(detail), "key") != "real" {
		t.Fatalf("%q is read as %q and %q", detail, text, facts)
	}
	if written := strings.TrimPrefix(string(subject.Append(nil, want[0])), "\treason="); written != given {
		var read string
		if err := json.Unmarshal([]byte(written), &read); err != nil || read != given {
			t.Fatalf("%s is not %q in JSON: %v", written, given, err)
		}
	}
	with, without := auditlog.Record{Detail: "x" + string(detail)}, auditlog.Record{Detail: "x"}
	if takes := len(with.MarshalLine()) - len(without.MarshalLine()); takes > subject.JSONSizeBound(detail) {
		t.Fatalf("%q takes %d bytes, not %d", detail, takes, subject.JSONSizeBound(detail))
	}
}

func TestNoTextPassesForAFact(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 2))
	pieces := []string{"key=", "\t", `\t`, `"`, `\`, " ", "a", "<", "ä", "\u2028", "𝄞", "\xff", "="}
	for range 5000 {
		var text string
		for range random.IntN(8) {
			text += pieces[random.IntN(len(pieces))]
		}
		check(t, text)
	}
}

func FuzzDetail(f *testing.F) {
	f.Add("text\tkey=\"a\\\"\tb")
	f.Fuzz(check)
}
