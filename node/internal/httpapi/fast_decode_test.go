package httpapi

import (
	"reflect"
	"testing"

	"github.com/keycustodian/keycustodian/node/api"
)

// Plain bodies are decoded to the same values as by encoding/json. All others are left to it.
func TestPlainBodies(t *testing.T) {
	t.Parallel()
	for body, plain := range map[string]bool{
		`{"key":"k","inputs":["YWJj"],"hash":"sha256"}`:                    true,
		" {\t\"inputs\" : [ \"YQ==\" , \"\" ] ,\r\n\"key\" : \"k@2\" } \n": true,
		`{"key":""}`:                   true,
		`{}`:                           false,
		`null`:                         false,
		`{"key":"k","key":"k"}`:        false,
		`{"key":"k","Key":"k"}`:        false,
		`{"Key":"k"}`:                  false,
		`{"key":"\u006b"}`:             false,
		`{"key":"ü"}`:                  false,
		"{\"key\":\"\n\"}":             false,
		"{\"inputs\":[\"YW\nJj\"]}":    false,
		`{"inputs":["YW\nJj"]}`:        false,
		`{"inputs":["YW"]}`:            false,
		`{"inputs":["YQ==",]}`:         false,
		`{"inputs":[]}`:                false,
		`{"inputs":[null]}`:            false,
		`{"inputs":"YQ=="}`:            false,
		`{"inputs":["YQ==",["YQ=="]]}`: false,
		`{"key":"k",}`:                 false,
		`{"key":"k"`:                   false,
		`{"key":"k`:                    false,
		`{"key":"k"}}`:                 false,
		`{"key":"k"} {}`:               false,
		`{"key" "k"}`:                  false,
		`{"key":1}`:                    false,
		`{"other":"k"}`:                false,
		`}`:                            false,
		`{"inputs":]}`:                 false,
		``:                             false,
	} {
		if got := comparePlain(t, body); got != plain {
			t.Errorf("%s: decoded as plain: %v", body, got)
		}
	}
}

// comparePlain decodes a body in both ways, and returns whether it is plain.
func comparePlain(t *testing.T, body string) bool {
	t.Helper()
	var got, want api.SignRequest
	if !plainFieldsOf(reflect.TypeFor[api.SignRequest]()).decode([]byte(body), &got) {
		if !reflect.ValueOf(got).IsZero() {
			t.Errorf("%s: refused, but left %+v", body, got)
		}
		return false
	}
	if err := decodeBody([]byte(body), &want); err != nil || !reflect.DeepEqual(got, want) {
		t.Errorf("%s: %+v, and encoding/json says %+v, %v", body, got, want, err)
	}
	return true
}

func FuzzPlainBody(f *testing.F) {
	f.Add(`{"key":"k","inputs":["YWJj","YQ=="],"hash":"sha256"}`)
	f.Fuzz(func(t *testing.T, body string) { comparePlain(t, body) })
}
