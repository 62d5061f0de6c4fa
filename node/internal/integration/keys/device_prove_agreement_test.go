package keys_test

import (
	"context"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/applet"
	"github.com/keycustodian/keycustodian/hsm/smartcard"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// Guarantee 7 lists the curves on which the proof of an unwrapped key includes a key agreement.
func TestWhichCurvesProveAnAgreement(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		card, err := applet.New(applet.Options{})
		if err != nil {
			t.Fatal(err)
		}
		defer card.Close()
		var agreements atomic.Int64
		open := func(ctx context.Context) (hsm.Device, error) {
			device, err := smartcard.Open(ctx, directReader{card}, smartcard.Options{Types: smartcard.AllTypes()})
			return &agreementCounter{device, &agreements}, err
		}
		f := clustertest.Start(t, 1, nodetest.Options{Plug: func(int) nodetest.Opener { return open }})
		for keyType, want := range map[hsm.KeyType]bool{
			hsm.ECDSAP256: true, hsm.ECDSAP384: true, hsm.ECDSAP521: true,
			hsm.ECDSAP224: false, hsm.ECDSABrainpoolP256r1: false, hsm.ECDSASecp256k1: false,
		} {
			before := agreements.Load()
			f.Create(f.Members[0], string(keyType), keyType) // with derive; unwraps the key and calls ProveKey
			if got := agreements.Load() > before; got != want {
				t.Errorf("%s: the proof included an agreement: %t, want %t", keyType, got, want)
			}
		}
	})
}

type agreementCounter struct {
	hsm.Device
	count *atomic.Int64
}

func (d *agreementCounter) ECDH(ctx context.Context, slot hsm.Slot, point []byte) (*hsm.Secret, error) {
	d.count.Add(1)
	return d.Device.ECDH(ctx, slot, point)
}

// directReader connects the driver to an emulated card.
type directReader struct{ card *applet.Card }

func (r directReader) Close() error { return nil }

func (r directReader) Transmit(_ context.Context, command []byte) ([]byte, error) {
	return r.card.Transmit(command), nil
}
