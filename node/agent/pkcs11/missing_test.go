package pkcs11

import (
	"context"
	"testing"

	"github.com/keycustodian/keycustodian/node/api"
)

// cutOff is a custodian without a majority: it lists what it knows, and confirms nothing.
type cutOff struct{ *fake }

func (cutOff) Key(context.Context, string) (api.Key, error) {
	return api.Key{}, &api.Error{Code: api.CodeNoQuorum}
}

func TestOnlyAMajoritySaysThatALabelIsMissing(t *testing.T) {
	t.Parallel()
	c, session := connect(t, serverOf(t, Config{Custodian: cutOff{newFake(t)}}), 2)
	for _, search := range []struct {
		label string
		class objectClass
		want  returnValue
	}{{"www", ckoPrivateKey, ckrOK}, {"www", ckoSecretKey, ckrOK}, {"new", ckoCertificate, ckrOK}, {"new", ckoPrivateKey, ckrDeviceError}} {
		_, got := c.try(26, "uaA", func(e *encoder) {
			e.uint64(session)
			e.templateOf(attribute{ckaLabel, []byte(search.label)}, attribute{ckaClass, number(search.class)})
		})
		if got != search.want {
			t.Errorf("%+v: %v", search, got)
		}
		c.try(28, "u", func(e *encoder) { e.uint64(session) })
	}
}
