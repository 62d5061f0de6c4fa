package transit

import (
	"bytes"
	"encoding/base64"
	"encoding/json"
	"reflect"
	"strings"
	"testing"

	"pgregory.net/rapid"
)

// checkJSON checks that a text is read, and then written, with the same meaning as by encoding/json.
func checkJSON(t interface{ Errorf(string, ...any) }, text string) {
	want, valid := decodeAny([]byte(text))
	got, ok := decodeJSON([]byte(text))
	if ok != valid || ok && !reflect.DeepEqual(got, want) {
		t.Errorf("%q is read as %v, %v, want %v, %v", text, got, ok, want, valid)
	}
	answer := map[string]any{"read": want, "n": uint32(len(text)), "c": encode(2, []byte(text), base64.StdEncoding)}
	w := jsonWriter{Buffer: new(bytes.Buffer)}
	w.value(answer)
	usual, _ := json.Marshal(answer)
	want, _ = decodeAny(usual)
	if got, ok = decodeAny(w.Bytes()); !ok || !reflect.DeepEqual(got, want) {
		t.Errorf("%s is written as %s", usual, w)
	}
}

func FuzzJSON(f *testing.F) {
	for _, seed := range []string{`{"a": "YQ==", "b":true}`, `{"a\"":"\/"}`, `{"a":"b",}`, `}`, `{"a":{"b":[1]}}`} {
		f.Add(seed)
	}
	f.Fuzz(func(t *testing.T, text string) { checkJSON(t, text) })
}

func TestJSONIsThatOfTheStandardLibrary(t *testing.T) {
	const usual = `{"input": "YQ==", "a":true,"a":false}`
	if _, ok := decodeFlat([]byte(usual)); !ok {
		t.Error("a usual request is left to encoding/json")
	}
	for i := range len(usual) {
		checkJSON(t, usual[:i])
		checkJSON(t, usual[:i]+usual[i+1:])
		for c := range 256 {
			checkJSON(t, usual[:i+1]+string([]byte{byte(c)})+usual[i+1:])
		}
	}
	pieces := rapid.SampledFrom([]string{`"a":"b"`, `"\"":true`, `"é":"\n"`, `"c":{}`, `"":null`, `"n":1`, `"`, ``})
	rapid.Check(t, func(t *rapid.T) {
		checkJSON(t, "{"+strings.Join(rapid.SliceOfN(pieces, 0, 4).Draw(t, "members"), ",")+"}")
	})
}
