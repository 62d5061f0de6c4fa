//go:build pkcs11

package pcsc

import (
	"context"
	"errors"
	"time"

	"github.com/ebfe/scard"

	"github.com/keycustodian/keycustodian/hsm/smartcard"
)

// sharedUseTimeout is how long a connection waits for a program that shares the card. Another node that
// looks for its card only needs a fraction of it.
const sharedUseTimeout = 500 * time.Millisecond

// querySerial asks the card in a reader for its serial. The connection is shared, so that other
// programs can connect at the same time. A card that another program uses is not asked.
func (s *service) querySerial(reader string) []byte {
	pcscCtx, err := scard.EstablishContext()
	if err != nil {
		return errorResponse(err)
	}
	defer pcscCtx.Release()
	card, state, err := connectWhenFree(pcscCtx, reader, scard.ShareShared)
	if err != nil {
		return errorResponse(err)
	}
	defer card.Disconnect(scard.LeaveCard)
	switch err = state.identifyShared(card); err {
	case nil:
		return jsonResponse(state)
	case scard.ErrResetCard:
		err = scard.ErrSharingViolation // another program has connected, and has reset the card
	}
	return errorResponse(err)
}

// identifyShared is identify for a card to which other programs may connect. It sends a SELECT only
// if the card does not answer as a SmartCard-HSM without one. A transaction makes other programs wait
// meanwhile: otherwise one could log in just before the SELECT, which would end its login.
func (p *readerState) identifyShared(card *scard.Card) error {
	if err := card.BeginTransaction(); err != nil {
		return err
	}
	defer card.EndTransaction(scard.LeaveCard)
	if isHSMATR(p.ATR) && p.identify(selectedCard{directCard{card}}) == nil && p.Serial != "" {
		return nil
	}
	return p.identify(directCard{card})
}

// connectWhenFree connects to a card that no other program uses. It waits while a program shares the card,
// for sharedUseTimeout at most.
func connectWhenFree(pcscCtx *scard.Context, reader string, mode scard.ShareMode) (*scard.Card, readerState, error) {
	for start := time.Now(); time.Since(start) < sharedUseTimeout; time.Sleep(retryDelay) {
		states, err := readStates(pcscCtx, reader)
		switch {
		case err != nil:
			return nil, readerState{}, err
		case states[0].Exclusive:
			return nil, readerState{}, scard.ErrSharingViolation
		case states[0].Shared:
			continue
		}
		card, err := pcscCtx.Connect(reader, mode, scard.ProtocolT0|scard.ProtocolT1)
		if err == scard.ErrSharingViolation {
			continue // another program was faster
		}
		if err != nil {
			return nil, readerState{}, err
		}
		if status, err := card.Status(); err == nil {
			states[0].ATR = status.Atr // it may have had no power before
		}
		return card, states[0], nil
	}
	return nil, readerState{}, scard.ErrSharingViolation
}

// identify notes a card's serial, or why it has none. The error is PC/SC's.
func (p *readerState) identify(card smartcard.Card) error {
	serial, err := smartcard.Serial(context.Background(), card)
	var pcscErr scard.Error
	if errors.As(err, &pcscErr) {
		return pcscErr
	}
	if p.Serial, p.Foreign = serial, ""; err != nil {
		p.Foreign = err.Error()
	}
	return nil
}

// selectedCard is a card whose application is already selected. A SELECT is not sent, since it
// would end the login of a program that has connected in the meantime.
type selectedCard struct{ directCard }

func (s selectedCard) Transmit(ctx context.Context, command []byte) ([]byte, error) {
	if len(command) > 1 && command[1] == insSelect {
		return []byte{0x90, 0}, nil
	}
	return s.directCard.Transmit(ctx, command)
}
