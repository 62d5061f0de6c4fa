package httpapi

import (
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/node/api"
)

// A name that is there twice is refused at any depth. Names that only look alike are not.
func TestBodiesNameEverythingOnce(t *testing.T) {
	t.Parallel()
	for body, twice := range map[string]bool{
		`{"name":"k","type":"ed25519","labels":{"a":"1","A":"2"},"usage":["sign","sign"]}`: false,
		`{"name":"k","name":"k"}`:                              true,
		`{"name":"k","NAME":"l"}`:                              true,
		`{"labels":{"a":"1","b":"2","a":"1"}}`:                 true,
		`{"labels":null,"clients":[],"usage":null,"copies":1}`: false,
		`null`:                                        false,
		`{"name" :"k", "name"` + "\t" + `:"k"}`:       true,
		`{"name":"k","\u006eame":"k"}`:                true,
		`{"type":"a\":{","labels":{"name":"type"}}`:   false,
		`{"name":"k","type":"name","usage":["name"]}`: false,
	} {
		err := decodeBody([]byte(body), &api.KeyCreateRequest{})
		if twice != (err != nil) || twice && !strings.Contains(err.Error(), "duplicate field") {
			t.Errorf("%s: %v", body, err)
		}
	}
	nested := []byte(`{"reason":"r","policy":{"copies":1,"copies":2}}`)
	if err := decodeBody(nested, &api.GovernRequest{}); err == nil || !strings.Contains(err.Error(), `duplicate field "copies"`) {
		t.Errorf("%s: %v", nested, err)
	}
	listed := []byte(`{"reason":"r","add":[{"name":"a"},{"name":"b","name":"c"}]}`)
	if err := decodeBody(listed, &api.GovernRequest{}); err == nil || !strings.Contains(err.Error(), `duplicate field "name"`) {
		t.Errorf("%s: %v", listed, err)
	}
}
