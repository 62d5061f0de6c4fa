package pkcs11

import (
	"bytes"
	"context"
	"errors"
	"testing"

	"github.com/keycustodian/keycustodian/node/api"
)

// fixedOrigin has the prefix app/ and no certificate, unless it is away.
type fixedOrigin struct{ away error }

func (o fixedOrigin) Identity(context.Context) (string, string, error) { return "c1", "app/", o.away }
func (o fixedOrigin) Certificates(context.Context) ([][]byte, error)   { return nil, o.away }

func TestATokenOfAnotherProcess(t *testing.T) {
	t.Parallel()
	slot := func(e *encoder) { e.uint64(onlySlot) }
	own, _ := connect(t, serverOf(t, Config{Custodian: newFake(t), Cluster: "c1", Prefix: "app/"}), 1)
	custodian := newFake(t)
	var made string
	custodian.create = func(r api.KeyCreateRequest) (api.Key, error) { made = r.Name; return custodian.shown(r.Name), nil }
	c, session := connect(t, serverOf(t, Config{Custodian: custodian, Origin: fixedOrigin{}}), 1)
	if got, want := c.must(6, "u", slot).rest, own.must(6, "u", slot).rest; !bytes.Equal(got, want) {
		t.Errorf("the token is %q, want %q", got, want)
	}
	c.must(59, "uMaAaA", func(e *encoder) {
		e.uint64(session)
		c.mechanismOf(e, ckmECKeyPairGen, nil)
		e.templateOf(attribute{ckaECParams, []byte("\x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07")})
		e.templateOf(attribute{ckaToken, boolean(true)}, attribute{ckaID, []byte{1}})
	})
	if made != "app/id-01" {
		t.Errorf("the new key is called %q", made)
	}

	// A program can start and open a session while the origin is away.
	c, session = connect(t, serverOf(t, Config{Custodian: custodian, Origin: fixedOrigin{errors.New("away")}}), 1)
	if _, value := c.try(26, "uaA", func(e *encoder) { e.uint64(session); e.templateOf() }); value != ckrDeviceError {
		t.Errorf("a search without the certificates: %v", value)
	}
}

func TestAPanicFailsOnlyItsCall(t *testing.T) {
	t.Parallel()
	custodian := newFake(t)
	custodian.sign = func(context.Context) error { panic("a bug") }
	c, session := connect(t, serverOf(t, Config{Custodian: custodian}), 1)
	key := c.one(session, attribute{ckaClass, number(ckoPrivateKey)})
	if _, value := c.trySign(session, key, ckmECDSA, nil, make([]byte, 32)); value != ckrDeviceError {
		t.Errorf("the call with the panic: %v", value)
	}
	custodian.sign = nil
	if _, value := c.trySign(session, key, ckmECDSA, nil, make([]byte, 32)); value != ckrOK {
		t.Errorf("the next call: %v", value)
	}
}
