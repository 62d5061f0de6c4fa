package proctest

import (
	"context"
	"fmt"
	"net/url"
	"slices"
	"strconv"
	"strings"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/localdevice"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/applet"
	"github.com/keycustodian/keycustodian/hsm/smartcard"
)

// CardReader sends commands to an emulated card, as a reader does.
type CardReader struct{ *applet.Card }

// Transmit returns the card's response to a command.
func (r CardReader) Transmit(_ context.Context, command []byte) ([]byte, error) {
	return r.Card.Transmit(command), nil
}

// OpenDevice opens the device that uri names. "card:DIR" is the emulated card stored in a directory, and
// accepts the parameters pin-source, so-pin-source and memory=BYTES. "gone:" is a card that has been
// removed from its reader. Other URIs are passed to [localdevice.OpenDevice].
func OpenDevice(ctx context.Context, uri string, seal *hsm.Secret, enrols bool) (token hsm.Token, err error) {
	if uri == "gone:" {
		return token, &hsm.Error{Op: "open", Device: "card", Err: hsm.ErrGone}
	}
	rest, ok := strings.CutPrefix(uri, "card:")
	if !ok {
		return localdevice.OpenDevice(ctx, uri, seal, enrols)
	}
	dir, query, _ := strings.Cut(rest, "?")
	values, err := url.ParseQuery(query)
	if err != nil {
		return token, err
	}
	for name, source := range map[string]*hsm.Source{"pin-source": &token.PIN, "so-pin-source": &token.SOPIN} {
		if from := values.Get(name); from != "" {
			if *source, err = hsm.ParseSource(from, name); err != nil {
				return token, err
			}
		}
	}
	memory, _ := strconv.Atoi(values.Get("memory"))
	card, err := applet.Open(applet.Options{Dir: dir, Memory: memory})
	if err != nil {
		return token, fmt.Errorf("card %s: %w", dir, err)
	}
	var types []hsm.KeyType // nil: the types that are trusted without an enrolment
	if enrols {
		// Scripts need one type whose enrolment fails.
		types = slices.DeleteFunc(smartcard.AllTypes(), func(t hsm.KeyType) bool { return t == hsm.ECDSAP192 })
	}
	device, err := smartcard.Open(ctx, CardReader{card}, smartcard.Options{Types: types})
	if err != nil {
		card.Close()
		return token, err
	}
	token.Device = hsm.RefuseDefaultPINs(device)
	return token, nil
}
