package hsmtest

import (
	"errors"
	"testing"

	"github.com/keycustodian/keycustodian/hsm"
)

// testPeek tests devices that list their keys without a login: after a login has ended, and when
// they have no keys.
func (s Suite) testPeek(t *testing.T) {
	b := s.openReady(t, nil)
	peeker, ok := b.Device.(hsm.Peeker)
	if !ok {
		t.Fatal("this device is no hsm.Peeker")
	}
	ctx := t.Context()
	if objects, err := peeker.Peek(ctx); err != nil || len(objects) != 0 {
		t.Errorf("%v, %v of a device without keys", objects, err)
	}
	keyType := s.fastKeyType(b)
	_, err := b.createKey(ctx, 2, keyType, hsm.Attributes{Label: "seen"})
	b.must(err, "Generate")
	var wrong *hsm.PINError
	if err := b.Login(ctx, secretOf("000000")); !errors.As(err, &wrong) { // ends every login
		t.Fatalf("a wrong PIN: %v", err)
	}
	objects, err := peeker.Peek(ctx)
	b.must(err, "Peek")
	if len(objects) != 1 || objects[0].Slot != 2 || objects[0].Label != "seen" || objects[0].Type != keyType {
		t.Errorf("%+v", objects)
	}
	b.login()
	b.wantTries(3)
}
