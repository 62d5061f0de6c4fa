package httpapi

import (
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/internal/text/textfile/textfiletest"
	"github.com/keycustodian/keycustodian/node/api"
)

// A body is read as an editor saved it. One that is not UTF-8 is refused: its wrong bytes would be stored
// as U+FFFD.
func TestBodiesAreText(t *testing.T) {
	t.Parallel()
	for how, saved := range textfiletest.Variants("{\"name\": \"k\", \"labels\": {\"city\": \"Ko\\u0308ln \\ud83d\\ude00 \\\\ud83d\"}}\n") {
		var got api.KeyCreateRequest
		if err := decodeBody(saved, &got); err != nil || got.Labels["city"] != "Ko\u0308ln 😀 \\ud83d" {
			t.Errorf("%s: %+v, %v", how, got, err)
		}
	}
	for body, want := range map[string]string{
		"{\"name\":\"K\xF6ln\"}": "invalid UTF-8", `{"name":"\ud83d"}`: "invalid UTF-8",
		`{"name":"\ud83dx"}`: "invalid UTF-8", `{"name":"\ude00\ud83d"}`: "invalid UTF-8",
		"\x1F\x8B\x08\x00": "compressed",
	} {
		if err := decodeBody([]byte(body), &api.KeyCreateRequest{}); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%q: %v", body, err)
		}
	}
}

func TestDuplicateNamesInABatch(t *testing.T) {
	t.Parallel()
	for body, valid := range map[string]bool{
		`{"key":"k","items":[{"input":"YQ=="},{"input":"YQ=="}]}`:   true,
		`{"items": [{"input":"YQ=="},{"Input":"YQ=="}], "key":"k"}`: true,
		`{"key":"k","items":[{"input":"YQ==","input":"YQ=="}]}`:     false,
		`{"key":"k","items":[{"input":"YQ==","Input":"Yg=="}]}`:     false,
		`{"key":"k","items":[],"items":[{"input":"YQ=="}]}`:         false,
	} {
		var request struct {
			Key   string     `json:"key"`
			Items []api.Item `json:"items"`
		}
		if err := decodeBody([]byte(body), &request); (err == nil) != valid {
			t.Errorf("%s: got error %v, want valid = %v", body, err, valid)
		}
	}
}

func FuzzDecodeBody(f *testing.F) {
	f.Add([]byte(`{"name":"k","labels":{"a":"\ud83d\ude00"}}`))
	f.Add([]byte("\xFF\xFE{\x00}\x00"))
	f.Fuzz(func(t *testing.T, content []byte) {
		var q api.KeyCreateRequest
		if err := decodeBody(content, &q); err == nil && strings.Contains(q.Name, "\uFFFD") && !strings.Contains(string(content), "\uFFFD") &&
			!strings.Contains(strings.ToLower(string(content)), `\ufffd`) {
			t.Fatalf("%q gives the name %q", content, q.Name)
		}
	})
}
