package keys_test

import (
	"context"
	"errors"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/applet"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// The status warns while the node is given a factory PIN for a card that another program has initialised, and stops
// once the owner has changed it. The node sends the card neither PIN to find out.
func TestTheStatusWarnsOfFactoryPINs(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const ownSOPIN, soPINWarning = "0123456789abcdef", "SO-PIN given to the node is the publicly known default"
		ctx, card := t.Context(), newCard(t, applet.Options{})
		open := func() hsm.Device {
			device, err := card.open(ctx)
			clustertest.Must(t, err)
			return device
		}
		source := func(pin string) hsm.Source {
			return func(context.Context) (*hsm.Secret, error) { return clustertest.SecretOf(pin), nil }
		}
		// The card is initialised without the guard against default PINs, as by the vendor's tool.
		f := clustertest.Start(t, 1, nodetest.Options{Configure: func(m *nodetest.Member) {
			m.Config.Device = hsm.Token{Device: open(), PIN: source(nodetest.PIN), SOPIN: source(hsm.DefaultSOPIN)}
		}})
		m := f.Members[0]
		start := func(pin, soPIN hsm.Source) {
			m.Config.Device = hsm.Token{Device: hsm.RefuseDefaultPINs(open()), PIN: pin, SOPIN: soPIN, SOPINStored: true}
			m.Start()
		}
		awaitWarning := func(text string, want bool) {
			t.Helper()
			f.Eventually("the status agrees about: "+text, func() bool {
				warnings := strings.Join(clustertest.StatusOnSocket(ctx, m.Node).Warnings, "\n")
				if strings.Contains(warnings, hsm.DefaultSOPIN) || strings.Contains(warnings, hsm.DefaultPIN) {
					t.Fatal("the status contains a PIN")
				}
				return strings.Contains(warnings, text) == want
			})
		}
		card.watch(func(command []byte) ([]byte, error) {
			hasData := len(command) > 7
			if command[1] == insVerify && hasData && !strings.Contains(string(command), nodetest.PIN) {
				t.Error("the node guessed a PIN")
			}
			return nil, nil
		})

		m.Close()
		start(source(hsm.DefaultPIN), nil)
		awaitWarning(hsm.ErrDefaultPIN.Error(), true)

		m.Close()
		start(source(nodetest.PIN), nil)
		awaitWarning(hsm.ErrDefaultPIN.Error(), false)
		if err := clustertest.DeviceOf(m.Node).EnterSOPIN(clustertest.SecretOf(hsm.DefaultSOPIN)); !errors.Is(err, hsm.ErrDefaultPIN) {
			t.Fatalf("entering the default SO-PIN: %v", err)
		}
		awaitWarning(soPINWarning, true)
		clustertest.Must(t, clustertest.DeviceOf(m.Node).EnterSOPIN(clustertest.SecretOf(ownSOPIN))) // the operator was mistaken
		awaitWarning(soPINWarning, false)

		m.Close()
		start(source(nodetest.PIN), source(hsm.DefaultSOPIN))
		awaitWarning(soPINWarning, true)

		m.Close()
		device := hsm.RefuseDefaultPINs(open())
		clustertest.Must(t, device.(hsm.SOPINChanger).ChangeSOPIN(ctx,
			clustertest.SecretOf(hsm.DefaultSOPIN), clustertest.SecretOf(ownSOPIN)))
		tries, err := device.Tries(ctx)
		if err != nil || tries.User != 3 || tries.SO != 15 {
			t.Errorf("tries left: %+v, %v; want all", tries, err)
		}
		clustertest.Must(t, device.Close())
		start(source(nodetest.PIN), source(ownSOPIN))
		awaitWarning(soPINWarning, false)
	})
}

// A source may prompt, or read a file descriptor that can be read only once.
func TestProbesDoNotConsumeTheSOPIN(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		m := nodetest.Start(t, 1).Members[0]
		m.Close()
		m.Config.Device.SOPIN = func(context.Context) (*hsm.Secret, error) {
			t.Error("the node read the SO-PIN")
			return nil, errors.New("no SO-PIN")
		}
		m.Start()
		virtualtime.Sleep(5 * time.Minute)
		clustertest.Must(t, m.Ready())
	})
}
