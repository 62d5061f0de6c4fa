//go:build pkcs11

package pcsc

import (
	"context"
	"errors"
	"time"

	"github.com/ebfe/scard"

	"github.com/keycustodian/keycustodian/hsm/smartcard"
)

// briefUse is how long a connection waits for a program that shares the card. Another node that
// looks for its card only needs a fraction of it.
const briefUse = 500 * time.Millisecond

// serial asks the card in a reader for its serial. The connection is shared, so that other
// programs can connect at the same time. A card that another program uses is not asked.
func (s *service) serial(reader string) []byte {
	system, err := scard.EstablishContext()
	if err != nil {
		return failed(err)
	}
	defer system.Release()
	card, at, err := reach(system, reader, scard.ShareShared)
	if err != nil {
		return failed(err)
	}
	defer card.Disconnect(scard.LeaveCard)
	switch err = at.identifyShared(card); err {
	case nil:
		return encode(at)
	case scard.ErrResetCard:
		err = scard.ErrSharingViolation // another program has connected, and has reset the card
	}
	return failed(err)
}

// identifyShared is identify for a card to which other programs may connect. It sends a SELECT only
// if the card does not answer as a SmartCard-HSM without one. A transaction makes other programs wait
// meanwhile: otherwise one could log in just before the SELECT, which would end its login.
func (p *place) identifyShared(card *scard.Card) error {
	if err := card.BeginTransaction(); err != nil {
		return err
	}
	defer card.EndTransaction(scard.LeaveCard)
	if looksRight(p.ATR) && p.identify(selected{direct{card}}) == nil && p.Serial != "" {
		return nil
	}
	return p.identify(direct{card})
}

// reach connects to a card that no other program uses. It waits while a program shares the card,
// for briefUse at most.
func reach(system *scard.Context, reader string, mode scard.ShareMode) (*scard.Card, place, error) {
	for began := time.Now(); time.Since(began) < briefUse; time.Sleep(releasePause) {
		places, err := readStates(system, reader)
		switch {
		case err != nil:
			return nil, place{}, err
		case places[0].Exclusive:
			return nil, place{}, scard.ErrSharingViolation
		case places[0].Shared:
			continue
		}
		card, err := system.Connect(reader, mode, scard.ProtocolT0|scard.ProtocolT1)
		if err == scard.ErrSharingViolation {
			continue // another program was faster
		}
		if err != nil {
			return nil, place{}, err
		}
		if status, err := card.Status(); err == nil {
			places[0].ATR = status.Atr // it may have had no power before
		}
		return card, places[0], nil
	}
	return nil, place{}, scard.ErrSharingViolation
}

// identify notes a card's serial, or why it has none. The error is PC/SC's.
func (p *place) identify(card smartcard.Card) error {
	serial, err := smartcard.Serial(context.Background(), card)
	var known scard.Error
	if errors.As(err, &known) {
		return known
	}
	if p.Serial, p.Foreign = serial, ""; err != nil {
		p.Foreign = err.Error()
	}
	return nil
}

// selected is a card whose application is already selected. A SELECT is not sent, since it
// would end the login of a program that has connected in the meantime.
type selected struct{ direct }

func (s selected) Transmit(ctx context.Context, command []byte) ([]byte, error) {
	if len(command) > 1 && command[1] == insSelect {
		return []byte{0x90, 0}, nil
	}
	return s.direct.Transmit(ctx, command)
}
